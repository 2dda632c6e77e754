//! The grammar of filters. Keywords ignore case, and each token takes the white space after it.
//!
//! ```text
//! any    = all { OR all }
//! all    = one { AND one }
//! one    = NOT one | "(" any ")" | literal sign field | TRUE | FALSE | field [test]
//! sign   = "=" | <> | != | < | <= | > | >=
//! test   = sign literal
//!        | IS [NOT] ( NULL | JSON OBJECT | JSON SCALAR )
//!        | [NOT] IN "(" literal { , literal } ")"
//!        | [NOT] BETWEEN literal AND literal
//!        | [NOT] ( LIKE | ILIKE | MATCHES ) text
//! field  = KEY | VALUE { . name } | name { . name }
//! name   = [A-Za-z_][A-Za-z0-9_-]* | "any text"
//! ```

use std::cmp::Ordering;
use std::mem::discriminant;
use std::str::FromStr;

use memchr::memmem::Finder;
use winnow::Parser;
use winnow::ascii::{digit1, multispace0};
use winnow::combinator::{
    alt, cut_err, delimited, eof, fail, opt, peek, preceded, repeat, separated, terminated,
};
use winnow::error::{ContextError, ErrMode};
use winnow::token::{none_of, one_of, take_while};

use super::{Condition, FILTER_BYTES_MAX, Field, Filter, Literal, Number, Part, SyntaxError, Test};

/// Maximum number of parentheses and `NOT`s around a test. It limits the recursion.
const DEPTH_MAX: usize = 16;
/// Number of characters that an error quotes.
const QUOTED_MAX: usize = 20;

/// The context of a failure describes the expected input.
type Failure = ErrMode<ContextError<&'static str>>;
type Parsed<T> = Result<T, Failure>;

impl FromStr for Filter {
    type Err = SyntaxError;

    fn from_str(text: &str) -> Result<Self, SyntaxError> {
        if text.len() > FILTER_BYTES_MAX {
            let at = text.floor_char_boundary(FILTER_BYTES_MAX);
            return Err(error_at(text, at, "the end, because a filter has at most 4096 bytes"));
        }
        let end = expect("AND, OR or the end", eof);
        match delimited(multispace0, |input: &mut &str| any(input, 0), end).parse(text) {
            Ok(condition) => Ok(Self { condition, text_bytes: text.len() }),
            Err(error) => {
                let expected = error.inner().context().next().unwrap_or(&"a condition");
                Err(error_at(text, error.offset(), expected))
            }
        }
    }
}

fn error_at(text: &str, at: usize, expected: &'static str) -> SyntaxError {
    let (before, rest) = text.split_at(at);
    let printable = rest.chars().map(|c| if c.is_control() { ' ' } else { c });
    let quoted: String = printable.take(QUOTED_MAX).collect();
    let found = if rest.is_empty() { "the end".to_owned() } else { format!("`{quoted}`") };
    SyntaxError { position: before.chars().count() + 1, expected, found }
}

fn any(input: &mut &str, depth: usize) -> Parsed<Condition> {
    let all = separated(1.., |input: &mut &str| one(input, depth), keyword("AND"));
    separated(1.., all.map(Condition::And), keyword("OR")).map(Condition::Or).parse_next(input)
}

fn one(input: &mut &str, depth: usize) -> Parsed<Condition> {
    if depth > DEPTH_MAX {
        return expect("at most 16 levels of parentheses and NOT", fail).parse_next(input);
    }
    let close = expect("AND, OR or `)`", sign(")"));
    alt((
        preceded(keyword("NOT"), |input: &mut &str| one(input, depth + 1)).map(not),
        delimited(sign("("), |input: &mut &str| any(input, depth + 1), close),
        reversed_comparison,
        boolean.map(Condition::Constant),
        field_test,
    ))
    .parse_next(input)
}

fn not(condition: Condition) -> Condition {
    Condition::Not(Box::new(condition))
}

fn field_test(input: &mut &str) -> Parsed<Condition> {
    let field = expect("key, value or the name of a header", field).parse_next(input)?;
    let negation = || opt(keyword("NOT")).map(|not| not.is_some());
    let json = alt((keyword("OBJECT").value(true), keyword("SCALAR").value(false)));
    let kind = alt((keyword("NULL").value(None), preceded(keyword("JSON"), json).map(Some)));
    let is = (negation(), expect("NULL, JSON OBJECT or JSON SCALAR", kind));
    if let Some((is_negated, kind)) = opt(preceded(keyword("IS"), is)).parse_next(input)? {
        let condition = match kind {
            None => Condition::IsNull(field),
            Some(is_object) => Condition::IsJson { field, is_object },
        };
        return Ok(if is_negated { not(condition) } else { condition });
    }
    let end = alt((keyword("AND"), keyword("OR"), sign(")"), eof.void()));
    if opt(peek(end)).parse_next(input)?.is_some() {
        let test = Test::Compare(Ordering::is_eq, Literal::Bool(true));
        return Ok(Condition::Test { field, test, is_negated: false });
    }
    let expected = "=, <>, <, <=, >, >=, IN, BETWEEN, LIKE, ILIKE, MATCHES or IS NULL";
    let (is_negated, test) =
        expect(expected, alt((comparison, (negation(), named_test)))).parse_next(input)?;
    Ok(Condition::Test { field, test, is_negated })
}

/// Returns true for a negated test, and the test.
fn comparison(input: &mut &str) -> Parsed<(bool, Test)> {
    let operator = operator.parse_next(input)?;
    let null_hint = "a value; to find a missing field, write IS NULL";
    expect(null_hint, winnow::combinator::not(keyword("NULL"))).parse_next(input)?;
    Ok(compare(operator, literal(input)?))
}

/// Parses a comparison that begins with its literal, such as `1 < size`.
fn reversed_comparison(input: &mut &str) -> Parsed<Condition> {
    let (literal, operator) = (any_literal, operator).parse_next(input)?;
    let field = preceded(winnow::combinator::not(any_literal), field);
    let field = expect("key, value or the name of a header", field).parse_next(input)?;
    let mirrored = match operator {
        "<" => ">",
        "<=" => ">=",
        ">" => "<",
        ">=" => "<=",
        symmetric => symmetric,
    };
    let (is_negated, test) = compare(mirrored, literal);
    Ok(Condition::Test { field, test, is_negated })
}

fn operator<'a>(input: &mut &'a str) -> Parsed<&'a str> {
    token(alt(("<>", "!=", "<=", ">=", "=", "<", ">"))).parse_next(input)
}

fn compare(operator: &str, literal: Literal) -> (bool, Test) {
    let accepts = match operator {
        "<" => Ordering::is_lt,
        "<=" => Ordering::is_le,
        ">" => Ordering::is_gt,
        ">=" => Ordering::is_ge,
        _ => Ordering::is_eq,
    };
    (matches!(operator, "<>" | "!="), Test::Compare(accepts, literal))
}

fn named_test(input: &mut &str) -> Parsed<Test> {
    let pattern =
        |name| preceded(keyword(name), expect("a pattern in single quotes", quoted('\'')));
    alt((
        preceded(keyword("IN"), list),
        preceded(keyword("BETWEEN"), range),
        pattern("LIKE").map(|text| like(&text, false)),
        pattern("ILIKE").map(|text| like(&text, true)),
        pattern("MATCHES").map(|text| Test::Matches(text.split('.').map(word_part).collect())),
    ))
    .parse_next(input)
}

fn list(input: &mut &str) -> Parsed<Test> {
    let first = preceded(expect("`(`", sign("(")), literal).parse_next(input)?;
    let others = repeat(0.., preceded(sign(","), literal_like(&first)));
    let mut all: Vec<_> = terminated(others, expect("`,` or `)`", sign(")"))).parse_next(input)?;
    all.push(first);
    all.sort_by(Literal::compare);
    Ok(Test::In(all))
}

fn range(input: &mut &str) -> Parsed<Test> {
    let low = terminated(literal, expect("AND", keyword("AND"))).parse_next(input)?;
    let high = literal_like(&low).parse_next(input)?;
    Ok(Test::Between(low, high))
}

fn like(text: &str, ignores_case: bool) -> Test {
    let mut pattern = Vec::new();
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        pattern.push(match character {
            '%' => Part::AnyNumber,
            '_' => Part::AnyOne,
            // Before any other character, a backslash stands for itself, as in `C:\temp`.
            '\\' => {
                let escaped = characters.next_if(|next| matches!(next, '%' | '_' | '\\'));
                Part::Exactly(escaped.unwrap_or('\\').into())
            }
            other => Part::Exactly(other.into()),
        });
    }
    let mut texts = vec![String::new()];
    for part in &pattern {
        match part {
            Part::AnyOne => return Test::Like { pattern, ignores_case },
            Part::AnyNumber => texts.push(String::new()),
            Part::Exactly(character) => texts.last_mut().expect("there is one").push_str(character),
        }
    }
    if ignores_case {
        texts.iter_mut().for_each(|text| text.make_ascii_lowercase());
    }
    let texts = texts.iter().map(|text| Finder::new(text).into_owned()).collect();
    Test::Texts { texts, ignores_case }
}

fn word_part(word: &str) -> Part {
    match word {
        "#" => Part::AnyNumber,
        "*" => Part::AnyOne,
        other => Part::Exactly(other.to_owned()),
    }
}

fn field(input: &mut &str) -> Parsed<Field> {
    let name = || alt((word.map(str::to_owned), quoted('"')));
    let path = || repeat(0.., preceded(sign("."), expect("a name", name())));
    let header = |(first, rest): (String, Vec<String>)| [vec![first], rest].concat().join(".");
    let in_value = |names: Vec<String>| Field::Value((!names.is_empty()).then(|| names.join(".")));
    alt((
        keyword("KEY").value(Field::Key),
        preceded(keyword("VALUE"), path()).map(in_value),
        (name(), path()).map(header).map(Field::Header),
    ))
    .parse_next(input)
}

fn literal(input: &mut &str) -> Parsed<Literal> {
    expect("'text' in single quotes, a number, TRUE or FALSE", any_literal).parse_next(input)
}

fn any_literal(input: &mut &str) -> Parsed<Literal> {
    alt((
        quoted('\'').map(Literal::Text),
        token(number).map(Literal::Number),
        boolean.map(Literal::Bool),
    ))
    .parse_next(input)
}

fn literal_like<'a>(first: &Literal) -> impl Parser<&'a str, Literal, Failure> {
    let same = literal.verify(move |next: &Literal| discriminant(next) == discriminant(first));
    expect("a value of the same type as the first value", same)
}

fn boolean(input: &mut &str) -> Parsed<bool> {
    alt((keyword("TRUE").value(true), keyword("FALSE").value(false))).parse_next(input)
}

/// Returns the number that a key or a header consists of.
pub(super) fn number_in(text: &[u8]) -> Option<Number> {
    number.parse(str::from_utf8(text).ok()?).ok()
}

fn number(input: &mut &str) -> Parsed<Number> {
    let exponent = (one_of(['e', 'E']), opt(one_of(['+', '-'])), digit1);
    let convert = |text: &str| {
        let signed = text.parse::<i64>().map(i128::from);
        let integer = signed.or_else(|_| text.parse::<u64>().map(i128::from));
        integer.map(Number::Integer).or_else(|_| text.parse().map(Number::Float)).ok()
    };
    let digits = alt(((digit1, opt(('.', digit1))).void(), ('.', digit1).void()));
    (opt('-'), digits, opt(exponent)).take().verify_map(convert).parse_next(input)
}

/// Parses text between quotes. Two quotes in a row stand for one quote in the text.
fn quoted<'a>(quote: char) -> impl Parser<&'a str, String, Failure> {
    let character = alt((none_of(quote), (quote, quote).value(quote)));
    token(delimited(quote, repeat(0.., character), expect("a closing quote", quote)))
}

fn word<'a>(input: &mut &'a str) -> Parsed<&'a str> {
    let first = one_of(|c: char| c.is_ascii_alphabetic() || c == '_');
    let rest = take_while(0.., |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-'));
    token((first, rest).take()).parse_next(input)
}

fn keyword<'a>(name: &'static str) -> impl Parser<&'a str, (), Failure> {
    word.verify(move |word: &str| word.eq_ignore_ascii_case(name)).void()
}

fn sign<'a>(sign: &'static str) -> impl Parser<&'a str, (), Failure> {
    token(sign).void()
}

fn token<'a, T>(parser: impl Parser<&'a str, T, Failure>) -> impl Parser<&'a str, T, Failure> {
    terminated(parser, multispace0)
}

/// Ends the parsing with an error at the current position, unless `parser` accepts the input there.
fn expect<'a, T>(
    expected: &'static str,
    parser: impl Parser<&'a str, T, Failure>,
) -> impl Parser<&'a str, T, Failure> {
    alt((parser, cut_err(fail).context(expected)))
}
