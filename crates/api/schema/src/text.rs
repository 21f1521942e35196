//! A JSON scanner with the error messages of Go's `encoding/json`.

use std::borrow::Cow;

use coracle_api_meta::go_escape;

/// Why a text is not JSON, in the words of Go's decoder.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SyntaxError(pub(crate) String);

impl From<SyntaxError> for String {
    fn from(error: SyntaxError) -> Self {
        error.0
    }
}

/// The type of the next value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Token {
    /// Starts with `{`.
    Object,
    /// Starts with `[`.
    Array,
    /// Starts with a quote.
    String,
    /// Starts with a digit or a minus sign.
    Number,
    /// The literal `true`.
    True,
    /// The literal `false`.
    False,
    /// The literal `null`.
    Null,
}

/// A cursor over JSON text. Errors are Go's messages.
pub struct Scanner<'a> {
    bytes: &'a [u8],
    /// `bytes` as a string, or empty if they are not UTF-8. Validating once is cheaper than validating each string.
    text: &'a str,
    position: usize,
}

impl<'a> Scanner<'a> {
    /// Starts at the first byte.
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, text: std::str::from_utf8(bytes).unwrap_or_default(), position: 0 }
    }

    /// Skips whitespace and returns the next byte without consuming it, or `None` at the end.
    pub fn peek(&mut self) -> Option<u8> {
        while let Some(b' ' | b'\t' | b'\r' | b'\n') = self.bytes.get(self.position) {
            self.position += 1;
        }
        self.bytes.get(self.position).copied()
    }

    /// Consumes the byte that [`Self::peek`] returned.
    pub fn bump(&mut self) {
        self.position += 1;
    }

    /// Consumes the next character if it is `expected`.
    pub fn accept(&mut self, expected: u8) -> bool {
        let found = self.peek() == Some(expected);
        self.position += usize::from(found);
        found
    }

    /// Consumes `expected`, or fails with Go's message, in which `context` says where the byte was found.
    pub fn expect(&mut self, expected: u8, context: &str) -> Result<(), SyntaxError> {
        if self.accept(expected) { Ok(()) } else { Err(self.invalid(context)) }
    }

    /// Returns the error for the character at the current position.
    pub fn invalid(&self, context: &str) -> SyntaxError {
        let Some(&byte) = self.bytes.get(self.position) else {
            return SyntaxError("unexpected end of JSON input".to_owned());
        };
        let mut quoted = String::new();
        go_escape(char::from(byte), '\'', &mut quoted);
        SyntaxError(format!("invalid character '{quoted}' {context}"))
    }

    /// Returns the type of the next value without consuming it.
    pub fn token(&mut self) -> Result<Token, SyntaxError> {
        Ok(match self.peek() {
            Some(b'{') => Token::Object,
            Some(b'[') => Token::Array,
            Some(b'"') => Token::String,
            Some(b't') => Token::True,
            Some(b'f') => Token::False,
            Some(b'n') => Token::Null,
            Some(b'-' | b'0'..=b'9') => Token::Number,
            _ => return Err(self.invalid("looking for beginning of value")),
        })
    }

    /// Skips a value of any type.
    pub fn skip(&mut self) -> Result<(), SyntaxError> {
        match self.token()? {
            Token::String => self.string().map(drop),
            Token::Number => self.number().map(drop),
            Token::True => self.word("true"),
            Token::False => self.word("false"),
            Token::Null => self.word("null"),
            Token::Array => self.each(b']', |scanner| scanner.skip()),
            Token::Object => self.each(b'}', |scanner| {
                scanner.key()?;
                scanner.skip()
            }),
        }
    }

    /// Calls `read` for each member of the next array or object, which is closed by `end`.
    pub fn each<E: From<SyntaxError>>(
        &mut self,
        end: u8,
        mut read: impl FnMut(&mut Self) -> Result<(), E>,
    ) -> Result<(), E> {
        self.bump();
        if self.accept(end) {
            return Ok(());
        }
        loop {
            read(self)?;
            if self.accept(end) {
                return Ok(());
            }
            self.expect(b',', if end == b'}' { "after object key:value pair" } else { "after array element" })?;
        }
    }

    /// Reads an object key and its colon.
    pub fn key(&mut self) -> Result<Cow<'a, str>, SyntaxError> {
        if self.peek() != Some(b'"') {
            return Err(self.invalid("looking for beginning of object key string"));
        }
        let key = self.string()?;
        self.expect(b':', "after object key")?;
        Ok(key)
    }

    /// Fails unless only whitespace remains.
    pub fn end(&mut self) -> Result<(), SyntaxError> {
        if self.peek().is_none() { Ok(()) } else { Err(self.invalid("after top-level value")) }
    }

    /// Reads `true`, `false` or `null`.
    pub fn word(&mut self, word: &str) -> Result<(), SyntaxError> {
        for expected in word.bytes() {
            if self.bytes.get(self.position) != Some(&expected) {
                return Err(self.invalid(&format!("in literal {word} (expecting '{}')", char::from(expected))));
            }
            self.position += 1;
        }
        Ok(())
    }

    /// Consumes a number and returns its text, so that the caller chooses the precision.
    pub fn number(&mut self) -> Result<&'a str, SyntaxError> {
        let start = self.position;
        self.position += usize::from(self.bytes.get(self.position) == Some(&b'-'));
        if self.bytes.get(self.position) == Some(&b'0') {
            self.position += 1;
        } else {
            self.digits("in numeric literal")?;
        }
        if self.bytes.get(self.position) == Some(&b'.') {
            self.position += 1;
            self.digits("after decimal point in numeric literal")?;
        }
        if let Some(b'e' | b'E') = self.bytes.get(self.position) {
            self.position += 1;
            if let Some(b'+' | b'-') = self.bytes.get(self.position) {
                self.position += 1;
            }
            self.digits("in exponent of numeric literal")?;
        }
        Ok(std::str::from_utf8(&self.bytes[start..self.position]).unwrap_or_default())
    }

    fn digits(&mut self, context: &str) -> Result<(), SyntaxError> {
        let start = self.position;
        while self.bytes.get(self.position).is_some_and(u8::is_ascii_digit) {
            self.position += 1;
        }
        if self.position == start { Err(self.invalid(context)) } else { Ok(()) }
    }

    /// Reads a string, starting at its opening quote.
    pub fn string(&mut self) -> Result<Cow<'a, str>, SyntaxError> {
        self.position += 1;
        let start = self.position;
        self.position += self.bytes.get(start..).map_or(0, coracle_json::plain_len);
        match self.bytes.get(self.position) {
            Some(b'"') => {}
            Some(b'\\') => return self.escaped(start).map(Cow::Owned),
            _ => return Err(self.invalid("in string literal")),
        }
        let range = start..self.position;
        let text =
            self.text.get(range.clone()).map_or_else(|| String::from_utf8_lossy(&self.bytes[range]), Cow::Borrowed);
        self.position += 1;
        Ok(text)
    }

    fn escaped(&mut self, start: usize) -> Result<String, SyntaxError> {
        let mut out = self.bytes[start..self.position].to_vec();
        loop {
            match self.bytes.get(self.position) {
                Some(b'"') => {
                    self.position += 1;
                    return Ok(String::from_utf8(out)
                        .unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()));
                }
                Some(b'\\') => {
                    self.position += 1;
                    let c = self.escape_code()?;
                    out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
                }
                Some(byte) if *byte >= 0x20 => {
                    out.push(*byte);
                    self.position += 1;
                }
                _ => return Err(self.invalid("in string literal")),
            }
        }
    }

    fn escape_code(&mut self) -> Result<char, SyntaxError> {
        let simple = match self.bytes.get(self.position) {
            Some(b'"') => '"',
            Some(b'\\') => '\\',
            Some(b'/') => '/',
            Some(b'b') => '\x08',
            Some(b'f') => '\x0c',
            Some(b'n') => '\n',
            Some(b'r') => '\r',
            Some(b't') => '\t',
            Some(b'u') => return self.unicode(),
            _ => return Err(self.invalid("in string escape code")),
        };
        self.position += 1;
        Ok(simple)
    }

    fn unicode(&mut self) -> Result<char, SyntaxError> {
        let first = self.hex4()?;
        let high = (0xD800..0xDC00).contains(&first);
        if high && self.bytes.get(self.position) == Some(&b'\\') && self.bytes.get(self.position + 1) == Some(&b'u') {
            let checkpoint = self.position;
            self.position += 1;
            let second = self.hex4()?;
            if (0xDC00..0xE000).contains(&second) {
                let code = 0x10000 + ((first - 0xD800) << 10) + (second - 0xDC00);
                return Ok(char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER));
            }
            self.position = checkpoint;
        }
        Ok(char::from_u32(first).unwrap_or(char::REPLACEMENT_CHARACTER))
    }

    /// Reads `uXXXX`.
    fn hex4(&mut self) -> Result<u32, SyntaxError> {
        self.position += 1;
        let mut code = 0;
        for _ in 0..4 {
            let digit = self.bytes.get(self.position).and_then(|byte| char::from(*byte).to_digit(16));
            code = code * 16 + digit.ok_or_else(|| self.invalid("in \\u hexadecimal character escape"))?;
            self.position += 1;
        }
        Ok(code)
    }
}
