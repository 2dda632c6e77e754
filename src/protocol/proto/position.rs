//! The text form of a reader's position.

use std::str::FromStr;

use super::v1::ReadPosition;

impl FromStr for ReadPosition {
    type Err = &'static str;

    /// Parses pairs of a partition and its next offset, such as `0:42,1:7`.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let pair = |pair: &str| {
            let (partition, offset) = pair.split_once(':')?;
            partition.parse::<u32>().ok().zip(offset.parse::<u64>().ok())
        };
        let offsets = text.split(',').map(pair).collect::<Option<_>>();
        let offsets = offsets.ok_or("expected PARTITION:OFFSET pairs, such as 0:42,1:7")?;
        Ok(Self { offsets, ..Self::default() })
    }
}
