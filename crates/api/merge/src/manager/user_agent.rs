//! The default field manager name.

/// `FieldManagerMaxLength` upstream.
const MANAGER_BYTES_MAX: usize = 128;

/// Returns the request's `fieldManager`, or else the first part of its user agent.
#[must_use]
pub fn manager_name(field_manager: &str, user_agent: &str) -> String {
    if !field_manager.is_empty() {
        return field_manager.to_owned();
    }
    let mut manager = String::new();
    let prefix = user_agent.split('/').next().unwrap_or_default();
    for character in prefix.chars().filter(|character| !character.is_control()) {
        if manager.len() + character.len_utf8() > MANAGER_BYTES_MAX {
            break;
        }
        manager.push(character);
    }
    manager
}
