//! Removes secrets from errors. Users put them where a file, a name or an address belongs, and
//! errors that quote such a value end up in the logs of CI jobs and containers.

use std::path::Path;
use std::sync::LazyLock;

use regex_lite::Regex;

/// The form of each kind of secret. The group `kept` is the part before the secret.
const FORMS: [&str; 7] = [
    // A token, even if its beginning or its end was lost.
    r"(?i)(?<kept>ipu_\S+_)[0-9a-f]{16,}\w*",
    // A JSON Web Token.
    r"(?<kept>eyJ)[\w-]{8,}\.[\w.-]+",
    // The signing secret of a webhook.
    r"(?i)(?<kept>whsec_)[\w+/=-]{8,}",
    r"(?s)(?<kept>BEGIN [A-Z ]*PRIVATE KEY-*).*?(?:END [A-Z ]*PRIVATE KEY-*|$)",
    // The credentials in a URL. The keys of AWS contain slashes.
    r"(?<kept>\w://)[^/\s]\S*(?<after>@)",
    // The path of a webhook that was given as a name. Errors need the paths of other URLs.
    r#"(?<kept>(?:name|topic|group|queue) "https?://[^/\s"]+/)[^\s"]+"#,
    // The query of a URL, which can be a signature.
    r#"(?<kept>\w://[^\s?]*\?)[^\s`'"]+"#,
];

/// Each form contains one of these, in lower case.
const MARKS: [&str; 5] = ["ipu_", "eyj", "whsec_", "private key", "://"];

/// Replaces each secret in a text with `***`.
pub fn hide(text: &str) -> String {
    static PATTERNS: LazyLock<[Regex; FORMS.len()]> =
        LazyLock::new(|| FORMS.map(|form| Regex::new(form).expect("the forms are valid")));
    let mut text = text.to_owned();
    // Every refused request passes here, and the patterns are slow.
    let lower = text.to_ascii_lowercase();
    if !MARKS.iter().any(|mark| lower.contains(mark)) {
        return text;
    }
    for pattern in &*PATTERNS {
        text = pattern.replace_all(&text, "${kept}***${after}").into_owned();
    }
    text
}

/// Returns the name by which an error refers to the file of a secret. The user may have given the
/// secret in place of the path, and damaged it so that [`hide`] does not recognize it.
pub fn file_name(path: &Path) -> String {
    let has_extension = path.extension().is_some_and(|extension| extension.len() <= "token".len());
    if path.exists() || (has_extension && path.file_name().is_some_and(|name| name.len() < 32)) {
        hide(&path.display().to_string())
    } else {
        "the given file".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_hidden_and_the_text_around_them_stays() {
        for (text, expected) in [
            ("no `quipu_a_b_0123456789abcdef0123456789abcdef`: x", "no `quipu_a_b_***`: x"),
            ("'eyJhbGciOiJFUzI1NiJ9.e30.c2ln' is", "'eyJ***' is"),
            ("whsec_c2Vj/cmV0+c2Vj= is", "whsec_*** is"),
            (
                "-----BEGIN PRIVATE KEY-----\nMIG\n-----END PRIVATE KEY-----: x",
                "-----BEGIN PRIVATE KEY-----***: x",
            ),
            (r#"invalid name "https://host/a/b": x"#, r#"invalid name "https://host/***": x"#),
            ("s3://key:a/b@c@bucket/x is", "s3://***@bucket/x is"),
            ("`az://container/x?sig=1&se=2` is", "`az://container/x?***` is"),
        ] {
            assert_eq!(hide(text), expected);
        }
        for text in ["1@a:7501,2@b:7501", "oidc:ann@example.org", "`whsec_` and", "file:///a@b"] {
            assert_eq!(hide(text), text);
        }
    }
}
