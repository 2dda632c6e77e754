//! Tests of the sources, the errors and the table of keys.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::file;
use super::key::{DefaultValue, Kind};
use super::server::ServerConfig;
use super::*;

/// Returns the required flags, and `more`, which overrides them.
fn args(more: &[(&'static str, &str)]) -> Args {
    let needed = [("node_id", "1"), ("data_dir", "/d"), ("seeds", "1@a:7501")];
    let given = needed
        .iter()
        .filter(|(name, _)| more.iter().all(|(other, _)| other != name))
        .chain(more)
        .map(|(name, text)| (*name, (*text).to_owned()));
    Args { config: None, given: given.collect() }
}

fn variables(of: &[(&str, &str)]) -> Vec<(OsString, OsString)> {
    of.iter().map(|(name, text)| (name.into(), text.into())).collect()
}

#[track_caller]
fn loaded(more: &[(&'static str, &str)]) -> ServerConfig {
    load(&args(more), []).unwrap().config
}

/// Returns the problems of an invalid configuration.
#[track_caller]
fn errors_of(args: &Args, environment: &[(&str, &str)]) -> Vec<String> {
    let error = load(args, variables(environment)).unwrap_err();
    error.to_string().lines().skip(1).map(|line| line.trim().to_owned()).collect()
}

#[track_caller]
fn assert_errors(more: &[(&'static str, &str)], expected: &[&str]) {
    assert_eq!(errors_of(&args(more), &[]), expected);
}

fn written(text: &str) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("quipu.toml");
    std::fs::write(&path, text).unwrap();
    (dir, path)
}

#[test]
fn names_are_unique_and_well_formed() {
    let names: BTreeSet<_> = KEYS.iter().map(|key| key.name).collect();
    let variables: BTreeSet<_> = KEYS.iter().map(Key::variable).collect();
    let flags: BTreeSet<_> = KEYS.iter().map(Key::flag).collect();
    assert_eq!((names.len(), variables.len(), flags.len()), (KEYS.len(), KEYS.len(), KEYS.len()));
    for key in KEYS {
        let is_name_char = |c: char| c.is_ascii_lowercase() || matches!(c, '_' | '.');
        assert!(key.name.chars().all(is_name_char), "{}", key.name);
        assert!(key.name.matches('.').count() <= 1, "{}", key.name);
        assert!(!key.doc.is_empty() && !key.doc.ends_with('.'), "{}", key.name);
        let is_unit = |word| ["bytes", "ms", "seconds", "ticks"].contains(&word);
        let has_unit = key.name.split(['_', '.']).any(is_unit);
        assert!(!has_unit, "{}: the value has the unit, not the name", key.name);
    }
}

#[test]
fn sections_stand_together() {
    let mut sections: Vec<_> = KEYS.iter().map(Key::section).collect();
    sections.dedup();
    let unique: BTreeSet<_> = sections.iter().collect();
    assert_eq!(sections.len(), unique.len(), "{sections:?}");
    assert_eq!(sections[0], "", "keys without a section come first in a file");
}

#[test]
fn defaults_and_examples_are_allowed() {
    for key in KEYS {
        let (DefaultValue::Text(text)
        | DefaultValue::Derived(_, text)
        | DefaultValue::Required(text)) = key.fallback;
        assert!(key.apply(text, &mut ServerConfig::blank()).is_some(), "{}", key.name);
    }
}

#[test]
fn every_key_sets_a_field_of_its_own() {
    let mut outcomes = BTreeSet::new();
    for key in KEYS {
        let other = match key.kind {
            Kind::Count { max, .. } | Kind::Size { max, .. } => max.to_string(),
            Kind::Time { max_ms, .. } => format!("{max_ms}ms"),
            Kind::Switch(_) => "true".to_owned(),
            Kind::Word { allowed, .. } => (*allowed.last().unwrap()).to_owned(),
            Kind::Address(_) => "9.9.9.9:9".to_owned(),
            Kind::Endpoint(_) | Kind::Endpoints(_) => "nine:9".to_owned(),
            Kind::Listeners(_) => "9.9.9.9:9=nine:9".to_owned(),
            Kind::Seeds(_) => "9@nine:9".to_owned(),
            Kind::Networks(_) => "public".to_owned(),
            Kind::Directory(_) | Kind::File(_) | Kind::Label(_) | Kind::Text(_) => {
                "nine".to_owned()
            }
            Kind::Filter(_) => "trace".to_owned(),
        };
        let mut config = ServerConfig::blank();
        assert!(key.apply(&other, &mut config).is_some(), "{} = {other}", key.name);
        assert_ne!(config, ServerConfig::blank(), "{} sets nothing", key.name);
        assert!(outcomes.insert(format!("{config:?}")), "{} sets another's field", key.name);
    }
}

#[test]
fn later_sources_override_earlier_ones() {
    let (_dir, path) = written(
        "rack = \"file\"\nlisten = \"127.0.0.1:1\"\n\n[storage]\nopen_segments_max = 77\n\
         segment_size = \"1MiB\"\n",
    );
    let mut args = args(&[("rack", "flag")]);
    args.config = Some(path.clone());
    let environment = [
        ("QUIPU_RACK", "env"),
        ("QUIPU_LISTEN", "127.0.0.1:2"),
        ("QUIPU_SHARDS", "3"),
        ("HOME", "/"),
    ];
    let loaded = load(&args, variables(&environment)).unwrap();
    let config = &loaded.config;
    assert_eq!(config.rack, "flag");
    assert_eq!(config.listen, SocketAddr::from(([127, 0, 0, 1], 2)));
    assert_eq!((config.storage.open_segments_max, config.storage.segment_bytes), (77, 1 << 20));
    assert_eq!(config.shards, 3);
    let origin = |name| {
        let setting = loaded.settings.iter().find(|setting| setting.name == name);
        setting.unwrap().origin.clone()
    };
    assert_eq!(origin("rack"), ValueSource::Flag("--rack".to_owned()));
    assert_eq!(origin("listen"), ValueSource::Variable("QUIPU_LISTEN".to_owned()));
    assert_eq!(origin("storage.open_segments_max"), ValueSource::File(path.clone(), 5));
    assert_eq!(origin("storage.open_segments_max").to_string(), format!("{}:5", path.display()));
    assert_eq!(origin("join"), ValueSource::Default);
}

#[test]
fn the_file_can_be_named_in_the_environment() {
    let (_dir, path) = written("rack = \"r1\"");
    let environment = [("QUIPU_CONFIG", path.to_str().unwrap())];
    assert_eq!(load(&args(&[]), variables(&environment)).unwrap().config.rack, "r1");
}

#[test]
fn sizes_and_times_have_units() {
    let of = |text| loaded(&[("storage.segment_size", text)]).storage.segment_bytes;
    assert_eq!((of("2097152"), of("2MiB"), of("2048 KiB")), (2 << 20, 2 << 20, 2 << 20));
    let of = |text| loaded(&[("drain_timeout", text)]).drain_timeout;
    assert_eq!((of("0"), of("1s 500ms")), (Duration::ZERO, Duration::from_millis(1500)));
}

#[test]
fn missing_values_are_derived() {
    let config = loaded(&[("listen", "127.0.0.1:9")]);
    assert_eq!((config.advertise.as_str(), config.shards > 0), ("127.0.0.1:9", true));
    assert_eq!(config.peer_advertise, "127.0.0.1:7501");
    let config = loaded(&[("listen", "0.0.0.0:9"), ("advertise", "log-1:9"), ("tls.mode", "off")]);
    assert_eq!(config.advertise, "log-1:9");
}

#[test]
fn a_windows_path_between_double_quotes_is_refused_without_other_complaints() {
    let errors_with = |text| {
        let (_dir, path) = written(text);
        errors_of(&Args { config: Some(path), ..Args::default() }, &[])
    };
    assert!(errors_with(r#"data_dir = "C:\temp""#)[0].contains("control characters"));
    assert_eq!(errors_with(r#"data_dir = "C:\Users""#).len(), 1);
}

#[test]
fn all_missing_keys_are_reported_at_once() {
    let errors = errors_of(&Args::default(), &[]);
    assert_eq!(errors.len(), 4);
    assert_eq!(errors[3], "To try Quipu without a configuration, run `quipu dev`");
    let first = "node_id is required: set --node-id, QUIPU_NODE_ID or the key in the file";
    assert_eq!(errors[0], first);
}

#[test]
fn an_invalid_value_is_reported_with_its_source_and_the_allowed_values() {
    let number = "--node-id: invalid node_id `0`: expected a whole number from 1 to 1048575";
    assert_errors(&[("node_id", "0")], &[number]);
    let environment = [("QUIPU_STORAGE_SEGMENT_SIZE", "64Mo")];
    let bytes = "QUIPU_STORAGE_SEGMENT_SIZE: invalid storage.segment_size `64Mo`: expected a \
                 number of bytes, or of KiB, MiB or GiB like 64MiB, from 1MiB to 1GiB";
    assert_eq!(errors_of(&args(&[]), &environment), [bytes]);
    let (_dir, path) = written("\njoin = 1.5\nshards = 0x10\n");
    let mut args = args(&[]);
    args.config = Some(path.clone());
    let expected = [
        format!("{}:2: invalid join `a TOML float`: expected true or false", path.display()),
        format!(
            "{}:3: invalid shards `a TOML integer`: expected a whole number from 1 to 256",
            path.display()
        ),
    ];
    assert_eq!(errors_of(&args, &[]), expected);
}

#[test]
fn each_type_rejects_invalid_values() {
    for (name, texts) in [
        ("node_id", &["", "-1", "1.0", "1048576", "18446744073709551616", "+1", "1MiB"][..]),
        ("listen", &["", "localhost:1", "1.2.3.4", "1.2.3.4:65536", "1.2.3.4:x"]),
        ("advertise", &["", "a", ":1", "a:", "a:65536", "a b:1", "[::1:1", "a@b:1", "a:+1"]),
        ("seeds", &["", "1", "1@", "@a:1", "0@a:1", ",", "1@a:1,1@b:1", "1@a:1,2@a:1"]),
        ("listeners", &["127.0.0.1:1", "a:1=b:1", "127.0.0.1:1=b", "=", "127.0.0.1:1=b:1=c:1"]),
        ("join", &["", "maybe", "2"]),
        ("rack", &["a b", "ä", &"x".repeat(65)]),
        ("log.level", &["", "inof", "info,debug", "quipu=debug", "info,=debug", "info,a=loud"]),
        ("log.format", &["", "xml"]),
        ("drain_timeout", &["", "1500", "1.5", "-1s", "2h", "1us", "soon"]),
        ("append_buffer_size", &["", "1", "4GiB", "MiB", "64Mb", "99999999999999999999MiB"]),
    ] {
        for text in texts {
            let lines = errors_of(&args(&[(name, text)]), &[]);
            assert!(lines[0].contains(&format!("invalid {name} `{text}`: expected ")), "{lines:?}");
        }
    }
    for (name, text) in [
        ("advertise", "[::1]:1"),
        ("listen", "[::1]:1"),
        ("log.level", "warn,quipu_engine::raft=debug,h2=off"),
        ("seeds", "1@a:1, 2@b.c-d:2"),
        ("listeners", "127.0.0.1:1=a:1, [::1]:2=b:0"),
        ("rack", ""),
    ] {
        loaded(&[(name, text)]);
    }
}

#[test]
fn an_unknown_key_is_rejected_with_a_suggestion() {
    let (_dir, path) = written("segment_size = 1\n[storage]\nsegment_siz = 1\n[peers]\nx = 1\n");
    let mut args = args(&[]);
    args.config = Some(path.clone());
    let at = |line: usize| format!("{}:{line}: unknown key", path.display());
    let mut expected = [
        format!("{} `segment_size`; did you mean `storage.segment_size`?", at(1)),
        format!("{} `storage.segment_siz`; did you mean `storage.segment_size`?", at(3)),
        format!("{} `peers.x`", at(5)),
    ];
    let mut found = errors_of(&args, &[]);
    found.sort();
    expected.sort();
    assert_eq!(found, expected);
}

#[test]
fn unknown_variables_are_rejected_except_those_of_clients() {
    let lines = errors_of(&args(&[]), &[("QUIPU_LISTN", "x"), ("QUIPU_SERVER", "x")]);
    let typo = "environment: unknown variable `QUIPU_LISTN`; did you mean `QUIPU_LISTEN`?";
    assert_eq!(lines, [typo]);
    let lines = errors_of(&args(&[]), &[("QUIPU_PORT_7401_TCP", "tcp://10.0.0.1:7401")]);
    assert!(lines[0].contains("enableServiceLinks: false"), "{lines:?}");
    let others = [("QUIPU_SERVER", "a:1"), ("QUIPU_TRACEPARENT", "00-1-2-01"), ("QUIPUX", "1")];
    load(&args(&[]), variables(&others)).unwrap();
}

#[test]
fn an_unreadable_file_is_rejected() {
    let mut args = args(&[]);
    args.config = Some("/no/such/quipu.toml".into());
    let lines = errors_of(&args, &[]);
    assert!(lines[0].starts_with("/no/such/quipu.toml: cannot read"), "{lines:?}");
    let (_dir, path) = written("rack = \"a\"\nrack = \"b\"\n");
    args.config = Some(path.clone());
    let lines = errors_of(&args, &[]);
    assert!(lines[0].starts_with(&format!("{}:2: ", path.display())), "{lines:?}");
    let (_dir, path) = written(&"#".repeat((1 << 20) + 1));
    args.config = Some(path);
    assert!(errors_of(&args, &[])[0].contains("longer than 1048576 bytes"));
}

#[test]
fn contradictions_are_rejected() {
    assert_errors(
        &[("raft.heartbeat_interval", "800ms")],
        &["invalid raft.heartbeat_interval 800ms (--raft-heartbeat-interval): the maximum is \
           half of raft.election_timeout"],
    );
    assert_errors(
        &[("peer_listen", "0.0.0.0:7401"), ("peer_advertise", "a:1"), ("tls.mode", "off")],
        &["invalid peer_listen 0.0.0.0:7401 (--peer-listen): listen already uses 127.0.0.1:7401"],
    );
    assert_errors(
        &[("listen", "0.0.0.0:7401"), ("tls.mode", "off")],
        &["invalid advertise 0.0.0.0:7401 (default): set it to an address that others can reach"],
    );
}

#[test]
fn further_listeners_follow_the_rules_of_the_first() {
    for (listeners, expected) in [
        ("127.0.0.1:7401=a:1", "listen already uses 127.0.0.1:7401"),
        ("127.0.0.1:9=a:1,127.0.0.1:9=b:1", "listeners already uses 127.0.0.1:9"),
        ("127.0.0.1:9=0.0.0.0:9", "an address that others can reach"),
        ("0.0.0.0:9=a:1", "other machines could do everything"),
    ] {
        let errors = errors_of(&args(&[("listeners", listeners)]), &[]);
        assert!(errors.len() == 1 && errors[0].contains(expected), "{errors:?}");
    }
}

#[test]
fn a_port_for_other_machines_needs_tls_or_consent() {
    let listen = ("listen", "10.0.0.1:7401");
    assert_errors(
        &[listen],
        &["invalid listen 10.0.0.1:7401 (--listen): other machines could do everything. Set \
           tls.dir, see `quipu keygen --help`; or set tls.mode to off in a network that you trust"],
    );
    for peers in ["[::]:7501", "[::ffff:10.0.0.1]:7501"] {
        let errors = errors_of(&args(&[("peer_listen", peers), ("peer_advertise", "a:1")]), &[]);
        assert!(errors.len() == 1 && errors[0].contains("invalid peer_listen"), "{errors:?}");
    }
    loaded(&[listen, ("tls.mode", "off")]);
    loaded(&[listen, ("tls.dir", "/tls")]);
    loaded(&[listen, ("tls.dir", "/tls"), ("tls.mode", "optional")]);
    loaded(&[("listen", "[::1]:7401")]);
    for more in [&[("tls.mode", "optional")][..], &[("tls.dir", "/tls"), ("tls.mode", "off")]] {
        let errors = errors_of(&args(more), &[]);
        assert!(errors.len() == 1 && errors[0].contains("invalid tls.mode"), "{errors:?}");
    }
}

#[test]
fn seeds_must_match_join() {
    loaded(&[("seeds", "2@b:1,3@c:1")]);
    assert_errors(
        &[("seeds", "1@a:1"), ("join", "true")],
        &["invalid seeds 1@a:1 (--seeds): with join, list at least one node other than this \
           node, 1"],
    );
    loaded(&[("seeds", "2@b:1"), ("join", "true")]);
}

#[test]
fn the_sample_has_every_key_and_is_valid() {
    let sample = sample();
    assert!(sample.lines().all(|line| line.chars().count() <= 100), "{sample}");
    let path = Path::new("sample");
    let names = |text: &str| {
        let entries = file::parse(path, text).unwrap();
        entries.into_iter().map(|entry| entry.name).collect::<BTreeSet<_>>()
    };
    let (_dir, written_path) = written(&sample);
    let args = Args { config: Some(written_path), given: Vec::new() };
    let loaded = load(&args, []).unwrap().config;
    let default = ServerConfig::default();
    assert_eq!(
        (loaded.storage, loaded.raft, loaded.limits),
        (default.storage, default.raft, default.limits)
    );
    let uncommented = |line: &str| match line.strip_prefix('#') {
        Some(rest) if !rest.starts_with(' ') && !rest.is_empty() => rest.to_owned(),
        _ => line.to_owned(),
    };
    let all: Vec<_> = sample.lines().map(uncommented).collect();
    let known: BTreeSet<_> = KEYS.iter().map(|key| key.name.to_owned()).collect();
    assert_eq!(names(&all.join("\n")), known);
}

#[test]
fn flags_come_from_the_table() {
    use clap::{Args as _, FromArgMatches as _};
    let command = Args::augment_args(clap::Command::new("serve"));
    command.clone().debug_assert();
    let line = ["serve", "--rack", "a", "--storage-segment-size=2MiB", "--join=false"];
    let matches = command.clone().try_get_matches_from(line).unwrap();
    let args = Args::from_arg_matches(&matches).unwrap();
    let given = |name| args.given.iter().find(|(n, _)| *n == name).map(|(_, t)| t.as_str());
    assert_eq!((given("rack"), given("join")), (Some("a"), Some("false")));
    assert_eq!((given("storage.segment_size"), given("listen")), (Some("2MiB"), None));
    let help = command.clone().render_long_help().to_string();
    for key in KEYS {
        assert!(help.contains(&format!("--{}", key.flag())), "{}", key.name);
        assert!(help.contains(&key.variable()), "{}", key.name);
    }
}
