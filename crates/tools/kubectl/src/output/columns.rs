//! Aligned tables.

/// Aligns rows in batches. A column never gets narrower, so the rows of a watch stay below their headings.
#[derive(Default)]
pub struct Columns(Vec<usize>);

impl Columns {
    /// Source: `GetNewTabWriter` of cli-runtime.
    pub fn render(&mut self, rows: &[Vec<String>]) -> String {
        self.render_with(rows, 6, 3)
    }

    fn render_with(&mut self, rows: &[Vec<String>], width_min: usize, padding: usize) -> String {
        for row in rows {
            self.0.resize(self.0.len().max(row.len()), width_min);
            for (width, cell) in self.0.iter_mut().zip(row) {
                *width = (*width).max(cell.chars().count() + padding);
            }
        }

        let mut text = String::new();
        for (last, others) in rows.iter().filter_map(|row| row.split_last()) {
            for (cell, width) in others.iter().zip(&self.0) {
                text.push_str(cell);
                text.push_str(&" ".repeat(width - cell.chars().count()));
            }
            text.push_str(last);
            text.push('\n');
        }
        text
    }
}

/// Aligns a whole table like those of `get`.
pub fn padded(rows: &[Vec<String>]) -> String {
    Columns::default().render(rows)
}

/// Aligns rows in columns at least `width_min` wide, separated by `padding` spaces.
pub fn columns_of(rows: &[Vec<String>], width_min: usize, padding: usize) -> String {
    Columns::default().render_with(rows, width_min, padding)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_rows_keep_the_widths() {
        let row = |cells: &str| cells.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let mut columns = Columns::default();
        let text =
            columns.render(&[row("NAME READY AGE"), row("a-long-name 1/1 3s")]) + &columns.render(&[row("b 0/1 1s")]);
        expect_test::expect![[r"
            NAME          READY   AGE
            a-long-name   1/1     3s
            b             0/1     1s
        "]]
        .assert_eq(&text);
    }
}
