load
# on_terminal COMMAND ARGUMENTS: runs coracle on a new terminal of 30 x 100. Descriptor 3 types, and `screen` is the output.
on_terminal() {
    rm -f keys screen terminal
    mkfifo keys
    local line="stty rows 30 cols 100; tty > terminal; before=\$(stty -g); $CORACLE $1 --data-dir $DATA ${*:2}"
    SHELL=/bin/sh script -qec "$line; echo code=\$? \$([ \$before = \$(stty -g) ] && echo restored)" /dev/null < keys > screen &
    exec 3> keys
}
ends_with() { eventually "code=$1 restored" cat screen; exec 3>&-; wait; }
ask_size() { echo 'stty size' >&3; sleep 0.2; cat screen; }

on_terminal run -it --name shell busybox /bin/sh
eventually '# ' cat screen
echo 'tty; stty size; echo $TERM' >&3
eventually '/dev/pts/0.*30 100.*xterm' cat screen
stty -F "$(cat terminal)" rows 40
eventually '40 100' ask_size
echo 'mark=kept; sh -c "echo sleep\$((0))ing; exec sleep 600"' >&3
eventually sleep0ing cat screen
printf '\003' >&3
eventually 'sleep0ing.*# ' cat screen
printf '\020\021' >&3
ends_with 0
prints running field shell .State.Status

on_terminal exec -it shell sh
eventually '# ' cat screen
echo 'stty size; exit 4' >&3
ends_with 4
grep -q '30 100' screen

on_terminal attach shell
type_mark() { echo 'echo $mark' >&3; sleep 0.2; cat screen; }
eventually kept type_mark
echo 'exit 5' >&3
ends_with 5

prints $'quick\r' c run --rm -t busybox echo quick
exits 125 'not a TTY' c run -it busybox sh
c rm shell
prints '' traces
