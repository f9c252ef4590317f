//! [`Flags`]: parses a command line in the syntax of Go programs. etcd and kube-apiserver have hundreds of flags, so an
//! unknown flag is a warning and no error.

use std::fmt::Display;
use std::str::FromStr;

use quilt_host::exit::Failure;

/// The flags of a command line: each name without its dashes, and its value. The `take` methods remove the flag that
/// they read, so those that remain in the end are the unsupported ones.
#[derive(Debug)]
pub(super) struct Flags(Vec<(String, String)>);

impl Flags {
    /// Reads `--name=value`, `--name value` and `--name`, which means `true`. One dash does as well as two.
    pub(super) fn parse(words: impl Iterator<Item = String>) -> Result<Self, Failure> {
        let mut words = words.peekable();
        let mut flags = Vec::new();
        while let Some(word) = words.next() {
            if !word.starts_with('-') {
                return Err(Failure::Usage(format!("unexpected argument '{word}': expected a flag")));
            }

            let flag = word.trim_start_matches('-');
            flags.push(match flag.split_once('=') {
                Some((name, value)) => (name.to_owned(), value.to_owned()),
                None => {
                    (flag.to_owned(), words.next_if(|next| !next.starts_with('-')).unwrap_or_else(|| "true".into()))
                }
            });
        }
        Ok(Self(flags))
    }

    fn take_all(&mut self, name: &str) -> Vec<String> {
        self.0.extract_if(.., |(own, _)| own == name).map(|(_, value)| value).collect()
    }

    /// The last value of a flag, unless it is empty.
    pub(super) fn take(&mut self, name: &str) -> Option<String> {
        self.take_all(name).pop().filter(|value| !value.is_empty())
    }

    /// The items of a flag that may be repeated, and has commas between them.
    pub(super) fn take_list(&mut self, name: &str) -> Vec<String> {
        let values = self.take_all(name);
        values.iter().flat_map(|value| value.split(',')).filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }

    pub(super) fn take_parsed<T: FromStr<Err: Display>>(&mut self, name: &str) -> Result<Option<T>, Failure> {
        self.take(name).map(|value| parse_value(name, &value)).transpose()
    }

    /// Warns of every flag that was not taken. Values may be secrets, and are left out.
    pub(super) fn warn_of_rest(self) {
        for (name, _) in self.0 {
            tracing::warn!("--{name} has no effect");
        }
    }
}

pub(super) fn parse_value<T: FromStr<Err: Display>>(name: &str, value: &str) -> Result<T, Failure> {
    value.parse().map_err(|error| Failure::Usage(format!("invalid value '{value}' for --{name}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_read_as_in_go() {
        let parse = |line: &str| Flags::parse(line.split(' ').map(str::to_owned));
        let mut flags = parse("--a=1 --on --a 2 -v 4 --list=x,y --list=z --empty= --gate=A=true --port=x").unwrap();

        assert_eq!(flags.take_parsed::<u16>("a").unwrap(), Some(2));
        assert_eq!(flags.take_parsed::<bool>("on").unwrap(), Some(true));
        assert_eq!(flags.take_list("list"), ["x", "y", "z"]);
        assert_eq!(flags.take("empty"), None);
        assert_eq!(flags.take("absent"), None);
        assert!(flags.take_parsed::<u16>("port").unwrap_err().to_string().contains("'x' for --port"));
        assert_eq!(flags.0, [("v".to_owned(), "4".to_owned()), ("gate".to_owned(), "A=true".to_owned())]);
        assert!(parse("--a=1 stray").is_err());
    }
}
