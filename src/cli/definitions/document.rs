//! A YAML or JSON document as a tree whose nodes know their lines.
//!
//! A scalar stays text until its reader asks for a type. So a topic can be named `no` or `010`,
//! although YAML would take these for a boolean and a number.

use std::collections::HashMap;
use std::fmt::Display;
use std::rc::Rc;
use std::str::FromStr;

use granit_parser::{Event, Parser, ScalarStyle, ScanError, StrInput};

/// Maximum number of lists and maps within each other.
const DEPTH_MAX: usize = 32;
/// The key that includes the entries of other maps.
const MERGE_KEY: &str = "<<";

/// A mistake in a file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Mistake {
    pub(super) line: usize,
    pub(super) text: String,
}

/// A value. A cheap clone, so that aliases cannot multiply the memory of a file.
#[derive(Debug, Clone)]
pub(super) struct Node {
    /// For the value of a map, the line of its key.
    pub(super) line: usize,
    pub(super) value: Value,
}

#[derive(Debug, Clone)]
pub(super) enum Value {
    Null,
    /// A scalar without quotes.
    Plain(Rc<str>),
    Quoted(Rc<str>),
    List(Rc<[Node]>),
    Map(Rc<[(String, Node)]>),
}

/// The entries of a map.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fields<'a>(pub(super) &'a [(String, Node)]);

struct Builder<'a> {
    parser: Parser<'a, StrInput<'a>>,
    anchors: HashMap<usize, Value>,
}

impl Mistake {
    pub(super) fn new(line: usize, text: impl Display) -> Self {
        Self { line, text: text.to_string() }
    }

    /// Names the object or the key that the mistake is in.
    pub(super) fn within(self, place: impl Display) -> Self {
        Self { text: format!("{place}: {}", self.text), ..self }
    }
}

impl From<ScanError> for Mistake {
    fn from(error: ScanError) -> Self {
        Self::new(error.marker().line(), error.info())
    }
}

impl Node {
    /// Parses a file with one document.
    pub(super) fn parse(text: &str) -> Result<Self, Mistake> {
        let mut builder = Builder { parser: Parser::new_from_str(text), anchors: HashMap::new() };
        let mut root = Self { line: 1, value: Value::Null };
        loop {
            let (event, line) = builder.next().map_err(|mistake| with_cause(mistake, text))?;
            match event {
                Event::StreamEnd { .. } => return Ok(root),
                Event::StreamStart { .. }
                | Event::DocumentStart { .. }
                | Event::DocumentEnd { .. } => {}
                event => match builder.node(event, line, 0).map_err(|it| with_cause(it, text))? {
                    Self { value: Value::Null, .. } => {}
                    node if matches!(root.value, Value::Null) => root = node,
                    _ => return Err(Mistake::new(line, "a second document begins; remove `---`")),
                },
            }
        }
    }

    pub(super) fn mistake(&self, text: impl Display) -> Mistake {
        Mistake::new(self.line, text)
    }

    pub(super) fn text(&self) -> Result<&str, Mistake> {
        match &self.value {
            Value::Plain(text) if text.starts_with(['“', '”', '„', '‘', '’']) => {
                Err(self.mistake(format!("{text} has typographic quotes; use \" or '")))
            }
            Value::Plain(text) | Value::Quoted(text) => Ok(text),
            Value::Null => {
                Err(self.mistake("the value is missing; put #, ~, null or nothing in quotes"))
            }
            Value::List(_) | Value::Map(_) => Err(self.mistake("use one value, not a list or map")),
        }
    }

    /// Returns text that may be a number.
    pub(super) fn amount(&self) -> Result<&str, Mistake> {
        let text = self.text()?;
        if text.len() > 1 && text.starts_with('0') && text.bytes().all(|it| it.is_ascii_digit()) {
            return Err(self.mistake(format!("{text} could be octal; remove the leading zero")));
        }
        Ok(text)
    }

    pub(super) fn number<T: FromStr>(&self) -> Result<T, Mistake> {
        let text = self.amount()?;
        let invalid = |_| self.mistake(format!("{text:?} is not a whole number, or out of range"));
        text.parse().map_err(invalid)
    }

    pub(super) fn flag(&self) -> Result<bool, Mistake> {
        match self.text()?.to_lowercase().as_str() {
            "true" | "yes" | "on" => Ok(true),
            "false" | "no" | "off" => Ok(false),
            other => Err(self.mistake(format!("use true or false, not {other:?}"))),
        }
    }

    /// Returns the items of a list. Any other value stands for a list with one item.
    pub(super) fn items(&self) -> &[Self] {
        match &self.value {
            Value::Null => &[],
            Value::List(items) => items,
            _ => std::slice::from_ref(self),
        }
    }

    /// Returns the entries of a map with any keys.
    pub(super) fn entries(&self) -> Result<Fields<'_>, Mistake> {
        match &self.value {
            Value::Null => Ok(Fields(&[])),
            Value::Map(entries) => Ok(Fields(entries)),
            Value::List(_) => Err(self.mistake("use lines like `name: value`, without dashes")),
            _ => Err(self.mistake("use lines like `name: value`, with a space after the colon")),
        }
    }

    /// Returns the entries of a map that may have only the `known` keys.
    pub(super) fn fields(&self, known: &[&str]) -> Result<Fields<'_>, Mistake> {
        let fields = self.entries()?;
        match fields.0.iter().find(|(key, _)| !known.contains(&key.as_str())) {
            Some((key, node)) => {
                Err(node.mistake(format!("unknown key {key:?}; use {}", known.join(", "))))
            }
            None => Ok(fields),
        }
    }
}

impl<'a> Fields<'a> {
    pub(super) fn get(self, key: &str) -> Option<&'a Node> {
        self.0.iter().find(|(known, _)| known == key).map(|(_, node)| node)
    }

    /// Reads the value of a key, if the map has that key.
    pub(super) fn read<T>(
        self,
        key: &str,
        read: impl FnOnce(&'a Node) -> Result<T, Mistake>,
    ) -> Result<Option<T>, Mistake> {
        self.get(key).map(read).transpose().map_err(|mistake| mistake.within(key))
    }

    /// Returns a text that is empty by default.
    pub(super) fn text(self, key: &str) -> Result<String, Mistake> {
        Ok(self.read(key, Node::text)?.unwrap_or_default().to_owned())
    }

    pub(super) fn flag(self, key: &str, default: bool) -> Result<bool, Mistake> {
        Ok(self.read(key, Node::flag)?.unwrap_or(default))
    }

    pub(super) fn items(self, key: &str) -> &'a [Node] {
        self.get(key).map_or(&[], Node::items)
    }

    pub(super) fn entries(self, key: &str) -> Result<Self, Mistake> {
        Ok(self.read(key, Node::entries)?.unwrap_or(Self(&[])))
    }
}

impl<'a> Builder<'a> {
    fn next(&mut self) -> Result<(Event<'a>, usize), Mistake> {
        let ended = || Mistake::new(1, "the file ends too early");
        let (event, span) = self.parser.next().ok_or_else(ended)??;
        Ok((event, span.start.line()))
    }

    /// Reads the node that begins with an event.
    fn node(&mut self, event: Event<'a>, line: usize, depth: usize) -> Result<Node, Mistake> {
        if depth > DEPTH_MAX {
            return Err(Mistake::new(line, format!("more than {DEPTH_MAX} levels are nested")));
        }
        if event.tag().is_some() {
            return Err(Mistake::new(line, "put a value that begins with ! in quotes"));
        }
        let anchor = event.anchor_id();
        let value = match event {
            Event::Scalar { value, style: ScalarStyle::Plain { .. }, .. } => match &*value {
                "" | "~" | "null" | "Null" | "NULL" => Value::Null,
                text => Value::Plain(text.into()),
            },
            Event::Scalar { value, .. } => Value::Quoted((&*value).into()),
            Event::SequenceStart { .. } => self.list(depth)?,
            Event::MappingStart { .. } => self.map(depth)?,
            Event::Alias { anchor_id, .. } => {
                let unknown = || Mistake::new(line, "an alias refers to the map that contains it");
                self.anchors.get(&anchor_id).ok_or_else(unknown)?.clone()
            }
            _ => return Err(Mistake::new(line, "a value is missing")),
        };
        self.anchors.extend(anchor.map(|anchor| (anchor, value.clone())));
        Ok(Node { line, value })
    }

    fn list(&mut self, depth: usize) -> Result<Value, Mistake> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                (Event::SequenceEnd { .. }, _) => return Ok(Value::List(items.into())),
                (event, line) => items.push(self.node(event, line, depth + 1)?),
            }
        }
    }

    fn map(&mut self, depth: usize) -> Result<Value, Mistake> {
        let mut entries = Vec::new();
        let mut lines = HashMap::new();
        let mut merged = None;
        loop {
            let (event, line) = self.next()?;
            let key = match event {
                Event::MappingEnd { .. } => break,
                Event::Scalar { value, .. } => value.into_owned(),
                _ => return Err(Mistake::new(line, "a key must be text")),
            };
            if let Some(first) = lines.insert(key.clone(), line) {
                return Err(Mistake::new(line, format!("{key:?} is already on line {first}")));
            }
            let (event, _) = self.next()?;
            let node = self.node(event, line, depth + 1)?;
            if key == MERGE_KEY {
                merged = Some(node);
            } else {
                entries.push((key, node));
            }
        }
        for other in merged.iter().flat_map(Node::items) {
            for (key, node) in other.entries()?.0 {
                if lines.insert(key.clone(), node.line).is_none() {
                    entries.push((key.clone(), node.clone()));
                }
            }
        }
        Ok(Value::Map(entries.into()))
    }
}

/// Adds the usual cause of a syntax error, which the parser describes only in its own terms.
fn with_cause(mistake: Mistake, text: &str) -> Mistake {
    let line = text.lines().nth(mistake.line.saturating_sub(1)).unwrap_or_default();
    let indentation = &line[..line.len() - line.trim_start().len()];
    let cause = if indentation.contains(|c| c != ' ') && !text.trim_start().starts_with('{') {
        "indent with plain spaces, not with tabs or no-break spaces"
    } else if mistake.text.contains("alias") || mistake.text.contains("anchor") {
        "put a value that begins with * or & in quotes"
    } else {
        return mistake;
    };
    Mistake { text: format!("{}; {cause}", mistake.text), ..mistake }
}
