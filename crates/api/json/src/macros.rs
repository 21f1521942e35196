//! The `json!` macro: JSON literals with interpolated expressions.

/// Builds a [`Value`](crate::Value): `json!({"name": name, "ports": [80, null], (key): {}})`.
#[macro_export]
macro_rules! json {
    (null) => { $crate::Value::Null };
    ([]) => { $crate::Value::Array(::std::vec::Vec::new()) };
    ([$($items:tt)+]) => { $crate::Value::Array($crate::json_items!([] $($items)+)) };
    ({}) => { $crate::Value::Object($crate::Map::new()) };
    ({$($fields:tt)+}) => {{
        let mut fields = $crate::Map::new();
        $crate::json_fields!(fields [] $($fields)+);
        $crate::Value::Object(fields)
    }};
    ($value:expr) => { $crate::value_of(&$value) };
}

/// Parses array items, accumulating finished ones in the brackets.
#[doc(hidden)]
#[macro_export]
macro_rules! json_items {
    ([$($done:expr,)*]) => { ::std::vec![$($done),*] };
    ([$($done:expr,)*] null $(, $($rest:tt)*)?) => {
        $crate::json_items!([$($done,)* $crate::Value::Null,] $($($rest)*)?)
    };
    ([$($done:expr,)*] [$($items:tt)*] $(, $($rest:tt)*)?) => {
        $crate::json_items!([$($done,)* $crate::json!([$($items)*]),] $($($rest)*)?)
    };
    ([$($done:expr,)*] {$($fields:tt)*} $(, $($rest:tt)*)?) => {
        $crate::json_items!([$($done,)* $crate::json!({$($fields)*}),] $($($rest)*)?)
    };
    ([$($done:expr,)*] $item:expr $(, $($rest:tt)*)?) => {
        $crate::json_items!([$($done,)* $crate::value_of(&$item),] $($($rest)*)?)
    };
}

/// Parses object fields, accumulating the tokens of the next key in the brackets until its colon.
#[doc(hidden)]
#[macro_export]
macro_rules! json_fields {
    ($into:ident []) => {};
    ($into:ident [$($name:tt)+] : null $(, $($rest:tt)*)?) => {
        $crate::add_field(&mut $into, $($name)+, $crate::Value::Null);
        $crate::json_fields!($into [] $($($rest)*)?)
    };
    ($into:ident [$($name:tt)+] : [$($items:tt)*] $(, $($rest:tt)*)?) => {
        $crate::add_field(&mut $into, $($name)+, $crate::json!([$($items)*]));
        $crate::json_fields!($into [] $($($rest)*)?)
    };
    ($into:ident [$($name:tt)+] : {$($fields:tt)*} $(, $($rest:tt)*)?) => {
        $crate::add_field(&mut $into, $($name)+, $crate::json!({$($fields)*}));
        $crate::json_fields!($into [] $($($rest)*)?)
    };
    ($into:ident [$($name:tt)+] : $value:expr $(, $($rest:tt)*)?) => {
        $crate::add_field(&mut $into, $($name)+, $crate::value_of(&$value));
        $crate::json_fields!($into [] $($($rest)*)?)
    };
    ($into:ident [$($name:tt)*] $next:tt $($rest:tt)*) => { $crate::json_fields!($into [$($name)* $next] $($rest)*) };
}
