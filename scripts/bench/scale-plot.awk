# Plots lines of "SCHEDULER WORKLOAD PODS CPU-MS" as an SVG with a logarithmic cost axis.
function x(pods) { return 70 + 400 * pods / largest }
function y(cost) { return 290 - 260 * (log(cost) / log(10) - low) / (high - low) }
function text(at_x, at_y, anchor, color, words) {
  printf "<text x=\"%d\" y=\"%d\" text-anchor=\"%s\" fill=\"%s\">%s</text>\n", at_x, at_y, anchor, color, words
}
BEGIN { low = -1; high = 1; split("#1f77b4 #d62728 #2ca02c #9467bd #8c564b #e377c2", palette) }
{
  if (!(($1, $2) in id)) { id[$1, $2] = ++lines; scheduler[lines] = $1; workload[lines] = $2 }
  if (!($2 in color)) color[$2] = palette[workloads++ % 6 + 1]
  line = id[$1, $2]; size[line, ++points[line]] = $3; cost[line, points[line]] = $4; sizes[$3]
  if ($3 > largest) largest = $3
  while ($4 < 10 ^ low) low--
  while ($4 > 10 ^ high) high++
}
END {
  print "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"720\" height=\"340\" font-family=\"sans-serif\" font-size=\"12\">"
  print "<rect width=\"720\" height=\"340\" fill=\"white\"/>"
  text(20, 16, "start", "black", "Scheduler CPU per pod, ms")
  text(270, 328, "middle", "black", "Pods in the cluster")
  for (power = low; power <= high; power++) {
    printf "<path d=\"M70 %d H470\" stroke=\"#ddd\"/>\n", y(10 ^ power)
    text(62, y(10 ^ power) + 4, "end", "black", 10 ^ power)
  }
  for (pods in sizes) text(x(pods), 308, "middle", "black", pods)
  for (line = 1; line <= lines; line++) {
    style = sprintf("fill=\"none\" stroke=\"%s\" stroke-width=\"2\"%s", color[workload[line]], scheduler[line] == "Coracle" ? "" : " stroke-dasharray=\"5 4\"")
    path = ""
    for (i = 1; i <= points[line]; i++) path = path sprintf("%s%d %d", i == 1 ? "M" : " L", x(size[line, i]), y(cost[line, i]))
    printf "<path d=\"%s\" %s/>\n<path d=\"M490 %d h24\" %s/>\n", path, style, 16 + 20 * line, style
    text(520, 20 + 20 * line, "start", "black", scheduler[line] ", " workload[line])
  }
  print "</svg>"
}
