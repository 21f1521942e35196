//! Reads S3's documents by the local names of their elements, because stores differ in namespaces and in what they omit.

use anyhow::Result;
use xmlparser::{ElementEnd, Token, Tokenizer};

/// The elements of a document in the order of their ends, each with the text before its end.
#[derive(Debug, Default)]
pub(super) struct Document(pub Vec<(String, String)>);

impl Document {
    pub fn parse(document: &str) -> Result<Self> {
        let mut elements = Vec::new();
        let mut content = String::new();
        // A store sends spaces while it completes an upload.
        for token in Tokenizer::from(document.trim_start()) {
            match token? {
                Token::ElementStart { .. } => content.clear(),
                Token::Text { text } => content.push_str(&unescape(text.as_str())),
                Token::Cdata { text, .. } => content.push_str(text.as_str()),
                Token::ElementEnd { end: ElementEnd::Close(_, name), .. } => {
                    elements.push((name.as_str().to_owned(), std::mem::take(&mut content)));
                }
                _ => {}
            }
        }
        Ok(Self(elements))
    }

    /// Returns the text of the first element of that name.
    pub fn field(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(found, _)| found == name).map(|(_, text)| text.as_str())
    }

    pub fn root(&self) -> &str {
        self.0.last().map_or("", |(name, _)| name)
    }
}

fn unescape(text: &str) -> String {
    let mut parts = text.split('&');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (character, rest) =
            part.split_once(';').and_then(|(name, rest)| Some((entity(name)?, rest))).unwrap_or(('&', part));
        plain.push(character);
        plain.push_str(rest);
    }
    plain
}

fn entity(name: &str) -> Option<char> {
    match name {
        "amp" => Some('&'),
        "lt" => Some('<'),
        "gt" => Some('>'),
        "quot" => Some('"'),
        "apos" => Some('\''),
        _ => match name.strip_prefix("#x") {
            Some(digits) => char::from_u32(u32::from_str_radix(digits, 16).ok()?),
            None => char::from_u32(name.strip_prefix('#')?.parse().ok()?),
        },
    }
}
