//! Checks that all printed commands are valid: those in help texts, errors, documentation and
//! runbooks.

use std::fs;
use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use clap::{Command, CommandFactory as _, Parser as _};

use super::Cli;

/// A command in a text, with the place for errors.
struct Printed {
    place: String,
    text: String,
    /// False for a mention that may lack arguments, such as `quipu link alter`.
    is_complete: bool,
}

/// Returns the files below a directory with one of these extensions.
fn files(dir: &Path, extensions: &[&str]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path, extensions));
        } else if path.extension().is_some_and(|e| extensions.iter().any(|known| e == *known)) {
            found.push(path);
        }
    }
    found
}

/// Returns the commands after a prompt, and those in backquotes.
fn in_file(path: &Path) -> Vec<Printed> {
    let place = path.display().to_string();
    let text = fs::read_to_string(path).unwrap();
    // A string or a command can continue on the next line.
    let mut lines: Vec<String> = Vec::new();
    let mut continues = false;
    for line in text.lines() {
        let whole = line.trim_end_matches('\\');
        match lines.last_mut().filter(|_| continues) {
            Some(last) => last.push_str(whole.trim_start()),
            None => lines.push(whole.to_owned()),
        }
        continues = whole != line;
    }
    let mut found = Vec::new();
    for line in lines {
        let printed = |text: &str, is_complete| {
            let (place, text) = (place.clone(), text.to_owned());
            let is_command = text.starts_with("quipu ") && !text.starts_with("quipu =");
            is_command.then_some(Printed { place, text, is_complete })
        };
        match line.trim_start().strip_prefix("$ ") {
            Some(command) => found.extend(printed(command, true)),
            None => found.extend(line.split('`').skip(1).step_by(2).filter_map(|text| {
                let has_placeholder = text.contains('{')
                    || text.split(' ').any(|word| word.len() > 1 && is_upper(word));
                printed(text, has_placeholder)
            })),
        }
    }
    found
}

fn is_upper(word: &str) -> bool {
    word.chars().all(|c| c.is_ascii_uppercase())
}

/// Returns the examples in the help texts of a command and its subcommands.
fn in_help(command: &Command) -> Vec<Printed> {
    let notes = command.get_after_help().map_or_default(ToString::to_string);
    let examples = notes.lines().filter_map(|line| {
        let line = line.strip_prefix("  ").filter(|line| line.starts_with("quipu "))?;
        // An explanation can follow.
        let text = line.split("  ").next()?.to_owned();
        let place = format!("{} --help", command.get_name());
        Some(Printed { place, text, is_complete: true })
    });
    examples.chain(command.get_subcommands().flat_map(in_help)).collect()
}

/// Returns the reason why a command is invalid.
fn fault(printed: &Printed) -> Option<String> {
    let words = shlex::split(&printed.text).unwrap_or_default();
    let is_operator = |word: &String| {
        matches!(&word[..], "|" | "<" | ">" | "2>" | ">>" | "<<<" | "&&" | "&" | "||")
            || word.starts_with('#')
    };
    let words = words.into_iter().take_while(|word| !is_operator(word));
    // These stand for further arguments.
    let words = words.filter(|word| !matches!(&word[..], "…" | "..."));
    let error = Cli::try_parse_from(words).err()?;
    let is_valid = match error.kind() {
        ErrorKind::DisplayHelp
        | ErrorKind::DisplayVersion
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => true,
        // Placeholders are no numbers.
        ErrorKind::ValueValidation => {
            printed.text.contains(['{', '…', '$'])
                || !printed.is_complete
                || printed.text.split(' ').any(is_upper)
        }
        ErrorKind::MissingRequiredArgument
        | ErrorKind::InvalidValue
        | ErrorKind::MissingSubcommand => !printed.is_complete,
        _ => false,
    };
    let reason = error.to_string().lines().take(3).collect::<Vec<_>>().join(" ");
    (!is_valid).then(|| format!("{}: {}\n    {reason}", printed.place, printed.text))
}

#[test]
fn all_printed_commands_are_valid() {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    let mut texts = files(&root.join("src"), &["rs", "md"]);
    texts.retain(|path| !path.ends_with("cli/tests.rs"));
    texts.extend(files(&root.join("deploy"), &["md", "yaml"]));
    texts.extend(files(&root.join("proto"), &["proto", "md"]));
    texts.push(root.join("README.md"));
    let printed: Vec<_> =
        texts.iter().flat_map(|path| in_file(path)).chain(in_help(&Cli::command())).collect();
    let faults: Vec<_> = printed.iter().filter_map(fault).collect();
    assert!(faults.is_empty(), "{} invalid commands:\n{}", faults.len(), faults.join("\n"));
    assert!(printed.len() > 200, "only {} commands were found", printed.len());
}
