//! Commands that Quipu prints for people to paste into a shell.
//!
//! Clients choose the names in these commands, so a name must reach the program as one argument,
//! whatever it contains. [`advice!`](crate::advice) writes all such commands.

use std::fmt::{Display, Write as _};

use super::text::is_unprintable;

/// Formats a text with commands between backquotes, and quotes the values in these commands.
///
/// The template has only placeholders like `{name}`, and each must be listed. The options of a
/// command follow its other arguments.
///
/// ```
/// # use quipu_protocol::advice;
/// let group = "team's";
/// let text = advice!("{group} is idle: run `quipu group delete {group}`", group);
/// assert_eq!(text, "team's is idle: run `quipu group delete \"team's\"`");
/// let text = advice!("`quipu queue alter {name} --ttl {days}d`", name = "-x", days = 7);
/// assert_eq!(text, "`quipu queue alter --ttl 7d -- -x`");
/// ```
#[macro_export]
macro_rules! advice {
    (@value $name:ident) => { $name };
    (@value $name:ident $value:expr) => { $value };
    ($template:literal $(, $name:ident $(= $value:expr)?)* $(,)?) => {{
        // The compiler checks the names. With `concat!`, the template captures no variables.
        let _ = format_args!(concat!($template) $(, $name = "")*);
        $crate::types::shell::fill(
            $template,
            &[$((stringify!($name), &$crate::advice!(@value $name $($value)?))),*],
        )
    }};
}

/// The values of placeholders, with their names.
type Values<'a> = [(&'a str, &'a dyn Display)];

/// Does the work of [`advice!`](crate::advice), for a template that is not a literal.
pub fn fill(template: &str, values: &Values<'_>) -> String {
    let fill_part =
        |(n, part)| if n % 2 == 0 { insert(part, values) } else { command(part, values) };
    template.split('`').enumerate().map(fill_part).collect::<Vec<_>>().join("`")
}

/// Fills in a command. A value that begins with a dash would be taken for an option, so it is
/// joined to its option with `=`, or else follows `--`.
fn command(template: &str, values: &Values<'_>) -> String {
    let mut program = Vec::new();
    let mut operands = Vec::new();
    let mut options: Vec<String> = Vec::new();
    let mut separator = None;
    for word in template.split(' ') {
        let is_value = word.contains('{');
        let text = insert(word, values);
        let has_dash = is_value && text.starts_with('-');
        let text = if is_value { quote(&text) } else { text };
        match options.last_mut() {
            Some(option) if has_dash => *option = format!("{option}={text}"),
            Some(_) => options.push(text),
            None if word.starts_with('-') => options.push(text),
            None if !is_value && operands.is_empty() => program.push(text),
            None => {
                if has_dash {
                    separator = Some(vec!["--".to_owned()]);
                }
                operands.push(text);
            }
        }
    }
    match separator {
        Some(separator) => [program, options, separator, operands].concat().join(" "),
        None => [program, operands, options].concat().join(" "),
    }
}

/// Replaces the placeholders of a template. Braces in the values stay as they are.
fn insert(template: &str, values: &Values<'_>) -> String {
    let mut parts = template.split('{');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, rest) = part.split_once('}').expect("a placeholder is closed");
        let value = values.iter().find(|(known, _)| *known == name);
        let (_, value) = value.expect("each placeholder has a value");
        write!(text, "{value}{rest}").expect("writing to a string cannot fail");
    }
    text
}

/// Returns a text as one word of a shell.
///
/// Characters that a terminal does not show cannot be copied from it, and a backquote would end the
/// command in its message. These are written in the POSIX form `$'\x1b'`. No argument can contain
/// NUL. A shell would drop it, and so give the name of something else.
pub fn quote(text: &str) -> String {
    let text = text.replace('\0', "\u{fffd}");
    let is_spelled = |c: char| is_unprintable(c) || c == '`';
    let plain = |text| shlex::try_quote(text).expect("the text has no NUL");
    let mut word = String::new();
    let mut start = 0;
    for (at, spelled) in text.match_indices(is_spelled) {
        if start < at {
            word += &plain(&text[start..at]);
        }
        let bytes: String = spelled.bytes().map(|byte| format!("\\x{byte:02x}")).collect();
        word += &format!("$'{bytes}'");
        start = at + spelled.len();
    }
    if start < text.len() || word.is_empty() {
        word += &plain(&text[start..]);
    }
    word
}

#[cfg(test)]
mod tests {
    #[test]
    fn values_are_quoted_in_commands_only() {
        for (id, word) in [
            ("billing", "billing"),
            ("", "''"),
            ("eu 1;{id}", "'eu 1;{id}'"),
            ("a`b\x1b", "a$'\\x60'b$'\\x1b'"),
        ] {
            let expected = format!("{id}: `quipu transaction abort {word}`");
            assert_eq!(advice!("{id}: `quipu transaction abort {id}`", id), expected);
        }
    }

    #[test]
    fn a_value_with_a_dash_is_not_taken_for_an_option() {
        assert_eq!(
            advice!("`quipu group subscribe {a} --topic {b} --from earliest`", a = "-a", b = "-b"),
            "`quipu group subscribe --topic=-b --from earliest -- -a`"
        );
        assert_eq!(
            advice!("`quipu topic export {topic} FILE`", topic = "--help"),
            "`quipu topic export -- --help FILE`"
        );
    }
}
