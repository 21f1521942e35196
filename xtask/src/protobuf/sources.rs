//! Reads the messages that Rust sources declare with prost's attributes.

use anyhow::{Context as _, Result};

use super::{Field, Messages};

/// Adds the messages of a formatted source file. The fields of a `oneof` become those of the message that holds it.
pub fn parse(source: &str, messages: &mut Messages) -> Result<()> {
    let mut name = "";
    let mut attribute = None;
    for line in source.lines().map(str::trim).filter(|line| !line.starts_with("//")) {
        let item = line.strip_prefix("pub ").or(line.strip_prefix("pub(crate) ")).unwrap_or(line);
        if let Some(rest) = item.strip_prefix("struct ").or(item.strip_prefix("enum ")) {
            name = rest.trim_end_matches([' ', '{']);
        } else if let Some(rest) = line.strip_prefix("#[prost(").filter(|rest| rest.contains("tag")) {
            attribute = Some(rest);
        } else if let Some(attribute) = attribute.take_if(|_| !line.starts_with("#[")) {
            let field = field(attribute, item).with_context(|| format!("{name}: cannot read #[prost({attribute}"))?;
            messages.entry(name.to_owned()).or_default().push(field);
        }
    }
    let enums = messages.clone();
    for fields in messages.values_mut() {
        let oneofs: Vec<Field> = fields.extract_if(.., |field| field.kind == "oneof").collect();
        fields.extend(oneofs.iter().filter_map(|oneof| enums.get(&oneof.message)).flatten().cloned());
    }
    for oneof in enums.values().flatten().filter(|field| field.kind == "oneof") {
        messages.remove(&oneof.message);
    }
    Ok(())
}

/// Parses the inside of an attribute, and the `name: Type,` or `Name(Type),` after it.
fn field(attribute: &str, declaration: &str) -> Option<Field> {
    let (name, rust_type) = declaration.split_once([':', '('])?;
    let kind = match attribute.split([',', ' ']).next()? {
        "btree_map" => format!("map<{}>", attribute.split('"').nth(1)?),
        kind => kind.to_owned(),
    };
    let number =
        if kind == "oneof" { 0 } else { attribute.split_once("tag = \"")?.1.split('"').next()?.parse().ok()? };
    let mut words = rust_type.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty());
    let message = if rust_type.contains("()") { "()" } else { words.next_back()? }.to_owned();
    let name = name.trim_start_matches("r#").to_owned();
    Some(Field { name, number, kind, is_repeated: attribute.contains("repeated"), message })
}
