//! The sample file: every key with its default and allowed values.

use std::fmt::Write as _;

use super::key::{DefaultValue, Key};
use super::table::KEYS;

const INTRODUCTION: &str = "\
# All configuration keys of `quipu serve`. `quipu config example` prints this file.
#
# Each key is also an environment variable and a flag. For storage.segment_size these are
# QUIPU_STORAGE_SEGMENT_SIZE and --storage-segment-size. Flags override the environment, which
# overrides this file. `quipu config show --origin` prints the resulting values and their sources.
#
# Keys that are commented out show their default, or an example if there is no fixed default.
";
const WIDTH: usize = 96;

/// Returns a configuration file with all keys. Only the required ones are not commented out.
pub fn sample() -> String {
    let mut text = INTRODUCTION.to_owned();
    let mut section = "";
    for key in KEYS {
        if key.section() != section {
            section = key.section();
            write!(text, "\n[{section}]\n").expect("a string takes any text");
        }
        write!(text, "\n{}{}\n", comment(key), assignment(key)).expect("a string takes any text");
    }
    text
}

/// Returns the TOML comment above a key, wrapped at `WIDTH`: its description, its default if that
/// is derived, and the allowed values.
fn comment(key: &Key) -> String {
    let derived = match key.fallback {
        DefaultValue::Derived(words, _) => format!(" Default: {words}."),
        DefaultValue::Text(_) | DefaultValue::Required(_) => String::new(),
    };
    let text = format!("{}.{derived} Allowed: {}.", key.doc, key.allowed());
    let mut lines = String::new();
    let mut line = String::from("#");
    for word in text.split(' ') {
        if line.len() + 1 + word.len() > WIDTH {
            lines += &line;
            lines += "\n";
            line = String::from("#");
        }
        line += " ";
        line += word;
    }
    lines + &line + "\n"
}

fn assignment(key: &Key) -> String {
    let (mark, text) = match key.fallback {
        DefaultValue::Text(text) | DefaultValue::Derived(_, text) => ("#", text),
        DefaultValue::Required(text) => ("", text),
    };
    let is_bare = key.is_switch() || (!text.is_empty() && text.bytes().all(|b| b.is_ascii_digit()));
    if is_bare {
        format!("{mark}{} = {text}", key.short_name())
    } else {
        format!("{mark}{} = \"{text}\"", key.short_name())
    }
}
