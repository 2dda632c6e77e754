//! The parameters in an address.

use std::str::FromStr;

use http::Uri;
use percent_encoding::percent_decode_str;
use quipu_api::Error;

/// The parameters in an address, in their order.
#[derive(Debug)]
pub(super) struct Query(Vec<(String, String)>);

impl Query {
    /// Reads the parameters of an address.
    ///
    /// # Errors
    /// A parameter is not among `allowed`, or is not UTF-8.
    pub(super) fn of(uri: &Uri, allowed: &[&str]) -> Result<Self, Error> {
        let text = uri.query().unwrap_or_default();
        if percent_decode_str(text).decode_utf8().is_err() {
            return Err(Error::field("a parameter", "UTF-8; use the Produce call for binary keys"));
        }
        let query = Self(form_urlencoded::parse(text.as_bytes()).into_owned().collect());
        match query.0.iter().find(|(name, _)| !allowed.contains(&name.as_str())) {
            Some((name, _)) => {
                let expected = format!("one of {}, not {name:?}", allowed.join(", "));
                Err(Error::field("a parameter", expected))
            }
            None => Ok(query),
        }
    }

    /// Returns a parameter that is a number.
    ///
    /// # Errors
    /// It is no such number.
    pub(super) fn number<T: FromStr>(&self, name: &'static str) -> Result<Option<T>, Error> {
        Ok(self.numbers(name)?.pop())
    }

    /// Returns all values of a parameter that has numbers.
    ///
    /// # Errors
    /// As [`Self::number`].
    pub(super) fn numbers<T: FromStr>(&self, name: &'static str) -> Result<Vec<T>, Error> {
        let numbers: Result<_, _> = self.all(name).map(str::parse).collect();
        numbers.map_err(|_| Error::field(name, "a number"))
    }

    /// Returns the value of a parameter that is true or false. Without it, false.
    ///
    /// # Errors
    /// It is neither.
    pub(super) fn flag(&self, name: &'static str) -> Result<bool, Error> {
        match self.get(name) {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(_) => Err(Error::field(name, "true or false")),
        }
    }

    /// Returns the last value of a parameter.
    pub(super) fn get(&self, name: &'static str) -> Option<&str> {
        self.all(name).last()
    }

    /// Returns all values of a parameter.
    pub(super) fn all(&self, name: &'static str) -> impl Iterator<Item = &str> {
        let has_name = move |(found, _): &&(String, String)| found == name;
        self.0.iter().filter(has_name).map(|(_, value)| value.as_str())
    }
}
