//! The names of objects. A name says enough for searches by offset and by time, for retention and
//! for the cleaner, so these need only a listing of the directory.

use std::collections::BTreeMap;
use std::fmt;

use prost::Message;

/// The name of an object.
///
/// A *writer* is a random number of a leader. The leader draws a new number after each attempt
/// whose outcome it does not know. So all objects of a writer are in one chain, except perhaps its
/// last one. Terms would not do: they repeat after a recovery.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Message)]
pub struct ObjectName {
    /// The offset after the last record.
    #[prost(uint64, tag = "1")]
    pub end_offset: u64,
    #[prost(uint64, tag = "2")]
    pub last_index: u64,
    /// The latest append time in milliseconds since 1970.
    #[prost(int64, tag = "3")]
    pub end_ms: i64,
    /// The size of the record batches.
    #[prost(uint64, tag = "4")]
    pub record_bytes: u64,
    /// A restore to the time of this object needs no records before this offset.
    #[prost(uint64, tag = "5")]
    pub log_start: u64,
    /// The length of the [summary](super::Summary) at the start of the object.
    #[prost(uint64, tag = "6")]
    pub summary_bytes: u64,
    /// Increases along a chain.
    #[prost(uint64, tag = "7")]
    pub number: u64,
    #[prost(uint64, tag = "8")]
    pub writer: u64,
    /// The writer of the previous object. 0 at the start of a chain.
    #[prost(uint64, tag = "9")]
    pub previous_writer: u64,
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { end_offset, last_index, end_ms, record_bytes, log_start, summary_bytes, .. } =
            self;
        let Self { number, writer, previous_writer, .. } = self;
        write!(
            f,
            "{end_offset:020}_{last_index}_{end_ms}_{record_bytes}_{log_start}_{summary_bytes}"
        )?;
        write!(f, "_{number}_{writer}_{previous_writer}")
    }
}

impl ObjectName {
    /// Parses the output of `Display`. Returns `None` for the name of any other file.
    pub fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split('_');
        let name = Self {
            end_offset: fields.next()?.parse().ok()?,
            last_index: fields.next()?.parse().ok()?,
            end_ms: fields.next()?.parse().ok()?,
            record_bytes: fields.next()?.parse().ok()?,
            log_start: fields.next()?.parse().ok()?,
            summary_bytes: fields.next()?.parse().ok()?,
            number: fields.next()?.parse().ok()?,
            writer: fields.next()?.parse().ok()?,
            previous_writer: fields.next()?.parse().ok()?,
        };
        (name.to_string() == text).then_some(name)
    }
}

/// The objects of one directory, by writer and number.
#[derive(Debug, Default)]
pub struct Names(BTreeMap<(u64, u64), ObjectName>);

impl FromIterator<ObjectName> for Names {
    fn from_iter<I: IntoIterator<Item = ObjectName>>(names: I) -> Self {
        Self(names.into_iter().map(|name| ((name.writer, name.number), name)).collect())
    }
}

impl Names {
    pub fn contains(&self, name: ObjectName) -> bool {
        self.0.get(&(name.writer, name.number)) == Some(&name)
    }

    /// Returns an object and its predecessors, the newest one first. Passes over missing objects,
    /// so that one missing object does not hide all earlier ones.
    pub fn back_from(&self, last: ObjectName) -> impl Iterator<Item = ObjectName> {
        std::iter::successors(Some(last), |name| {
            let mut earlier =
                self.0.range((name.previous_writer, 0)..(name.previous_writer, name.number));
            earlier.next_back().map(|(_, name)| *name)
        })
    }

    /// Returns the chain that ends with an object, the oldest object first. The end offsets never
    /// fall.
    pub fn chain(&self, last: ObjectName) -> Vec<ObjectName> {
        let mut chain: Vec<ObjectName> = Vec::new();
        for name in self.back_from(last) {
            // After a repair, an object that an operator has put back can reach beyond the start of
            // its successors.
            if chain.last().is_none_or(|next| name.end_offset <= next.end_offset) {
                chain.push(name);
            }
        }
        chain.reverse();
        chain
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(number: u64, writer: u64, previous_writer: u64) -> ObjectName {
        ObjectName { number, writer, previous_writer, end_ms: -1, ..ObjectName::default() }
    }

    #[test]
    fn a_chain_has_no_unconfirmed_object_and_survives_a_missing_one() {
        let [first, second, unconfirmed] = [name(1, 7, 0), name(2, 7, 7), name(3, 7, 7)];
        let [third, fourth] = [name(3, 8, 7), name(4, 8, 8)];
        let all = [first, second, unconfirmed, third, fourth];
        assert_eq!(Names::from_iter(all).chain(fourth), [first, second, third, fourth]);
        let damaged: Names = all.into_iter().filter(|name| *name != second).collect();
        assert_eq!(damaged.chain(fourth), [first, third, fourth]);
    }

    #[test]
    fn only_names_of_objects_are_parsed() {
        let text = name(1, 2, 3).to_string();
        assert_eq!(ObjectName::parse(&text), Some(name(1, 2, 3)));
        for other in [format!("{text}_4"), format!("{text}#1"), "notes.txt".to_owned()] {
            assert_eq!(ObjectName::parse(&other), None);
        }
    }
}
