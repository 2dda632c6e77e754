//! Suggests a known name for a mistyped one.

use strsim::osa_distance;

/// Returns the candidate with the smallest edit distance, or `None` if none is within `edits_max`.
pub fn nearest<'a>(
    name: &str,
    candidates: impl Iterator<Item = &'a str>,
    edits_max: usize,
) -> Option<&'a str> {
    let name = name.to_lowercase();
    let distances = candidates.map(|known| (osa_distance(&name, &known.to_lowercase()), known));
    let (distance, known) = distances.min()?;
    (distance <= edits_max).then_some(known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_similar_names_are_suggested() {
        let names = || ["orders", "payments", "clicks"].into_iter();
        assert_eq!(nearest("order", names(), 2), Some("orders"));
        assert_eq!(nearest("Ordres", names(), 2), Some("orders"));
        assert_eq!(nearest("shipments-eu", names(), 2), None);
        assert_eq!(nearest("x", [].into_iter(), 2), None);
    }
}
