//! Emulates a terminal, and describes its screen as runs of text. The page never sees an escape sequence.

use std::num::NonZeroU16;

use coracle_json::{Value, json};
use serde::Deserialize;
use vt100::{Cell, Color, Parser};

const SCROLLBACK_ROWS_MAX: usize = 2000;
const ROWS_MAX: u16 = 200;
const COLUMNS_MAX: u16 = 500;
const SIDE_MIN: u16 = 4;

#[derive(Debug, Clone, Copy, Deserialize)]
pub(crate) struct Size {
    rows: u16,
    columns: u16,
}

impl Size {
    /// Returns the rows and columns, within the limits.
    pub fn limited(self) -> (NonZeroU16, NonZeroU16) {
        let side = |wanted: u16, max: u16| NonZeroU16::new(wanted.clamp(SIDE_MIN, max)).unwrap_or(NonZeroU16::MIN);
        (side(self.rows, ROWS_MAX), side(self.columns, COLUMNS_MAX))
    }
}

pub(crate) struct Screen(Parser);

/// The text color, the background color, and CSS classes.
type Style = (Color, Color, String);

impl Screen {
    pub fn new(size: Size) -> Self {
        let (rows, columns) = size.limited();
        Self(Parser::new(rows, columns, SCROLLBACK_ROWS_MAX))
    }

    pub fn write(&mut self, output: &[u8]) {
        self.0.process(output);
    }

    pub fn resize(&mut self, size: Size) {
        let (rows, columns) = size.limited();
        self.0.set_size(rows, columns);
    }

    /// Scrolls back by a number of rows, or forward if it is negative.
    pub fn scroll(&mut self, rows: isize) {
        let screen = self.0.screen_mut();
        screen.set_scrollback(screen.scrollback().saturating_add_signed(rows));
    }

    /// Returns the input modes, and each row as runs of `[TEXT, COLOR, BACKGROUND, CLASSES]`.
    pub fn frame(&self) -> Value {
        let screen = self.0.screen();
        let (rows, columns) = screen.size();
        let cursor = Some(screen.cursor_position()).filter(|_| !screen.hide_cursor() && screen.scrollback() == 0);
        let row = |row: u16| {
            let mut runs: Vec<(String, Style)> = Vec::new();
            for column in 0..columns.get() {
                let Some(cell) = screen.cell(row, column).filter(|cell| !cell.is_wide_continuation()) else { continue };
                let style = style(cell, cursor == Some((row, column)));
                let text = if cell.has_contents() { cell.contents() } else { " " };
                match runs.last_mut() {
                    Some((run, last)) if *last == style => run.push_str(text),
                    _ => runs.push((text.to_owned(), style)),
                }
            }
            let run = |(text, (color, background, classes)): (String, Style)| {
                json!([text, css(color), css(background), classes])
            };
            Value::from(runs.into_iter().map(run).collect::<Vec<Value>>())
        };
        json!({
            "rows": (0..rows.get()).map(row).collect::<Vec<Value>>(),
            "applicationCursor": screen.application_cursor(),
            "bracketedPaste": screen.bracketed_paste(),
        })
    }
}

fn style(cell: &Cell, is_cursor: bool) -> Style {
    let classes = [
        ("bold ", cell.bold()),
        ("dim ", cell.dim()),
        ("italic ", cell.italic()),
        ("underline ", cell.underline()),
        ("inverse ", cell.inverse()),
        ("cursor ", is_cursor),
    ];
    (cell.fgcolor(), cell.bgcolor(), classes.iter().filter(|(_, applies)| *applies).map(|(name, _)| *name).collect())
}

/// Returns a color of xterm's palette in CSS. The style sheet defines the first 16.
fn css(color: Color) -> String {
    let level = |step: u8| if step == 0 { 0 } else { 55 + 40 * step };
    let (red, green, blue) = match color {
        Color::Default => return String::new(),
        Color::Idx(index @ 0..16) => return format!("var(--ansi-{index})"),
        Color::Idx(index @ 16..232) => (level((index - 16) / 36), level((index - 16) / 6 % 6), level((index - 16) % 6)),
        Color::Idx(index) => [8 + 10 * (index - 232); 3].into(),
        Color::Rgb(red, green, blue) => (red, green, blue),
    };
    format!("#{red:02x}{green:02x}{blue:02x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escape_sequences_become_styles_or_nothing() {
        let mut screen = Screen::new(Size { rows: 0, columns: 8 });
        screen.write(b"\x1b]0;title\x07\x1b]52;c;aGk=\x07<b>\x1b[1;31;48;5;196mhi\x1b[m");
        let first = json!([
            ["<b>", "", "", ""],
            ["hi", "var(--ansi-1)", "#ff0000", "bold "],
            [" ", "", "", "cursor "],
            ["  ", "", "", ""]
        ]);
        assert_eq!(screen.frame()["rows"][0], first);
    }

    #[test]
    fn scrolls_within_its_limits() {
        let mut screen = Screen::new(Size { rows: 4, columns: 4 });
        (0..3000).for_each(|number| screen.write(format!("{number:4}\r\n").as_bytes()));
        screen.scroll(isize::MAX);
        assert_eq!(screen.frame()["rows"][0][0][0], " 997");
        screen.scroll(isize::MIN);
        assert_eq!(screen.frame()["rows"][0][0][0], "2997");
        screen.resize(Size { rows: u16::MAX, columns: 4 });
        assert_eq!(screen.frame()["rows"].as_array().map(|rows| rows.len()), Some(usize::from(ROWS_MAX)));
    }
}
