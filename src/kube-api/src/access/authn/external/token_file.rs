//! [`TokenFile`]: fixed bearer tokens, in the format of kube-apiserver's `--token-auth-file`.

use std::collections::{BTreeMap, HashMap};
use std::str::FromStr;

use super::User;
use crate::access::authn::secret::sha256_hex;

/// Users by the digest of their token. Each line is `token,user,uid`, optionally followed by `,"group,group"`.
#[derive(Clone, Debug, Default)]
pub struct TokenFile(HashMap<String, User>);

impl TokenFile {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn user(&self, token: &str) -> Option<User> {
        if self.is_empty() { None } else { self.0.get(&sha256_hex(token.as_bytes())).cloned() }
    }
}

impl FromStr for TokenFile {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut users = HashMap::new();
        for (index, line) in text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty()) {
            let columns = split_columns(line);
            let [token, username, uid, rest @ ..] = columns.as_slice() else {
                return Err(format!("line {}: expected at least 3 columns (token, user name, user uid)", index + 1));
            };

            let groups = rest.first().into_iter().flat_map(|groups| groups.split(',')).map(str::to_owned).collect();
            let user = User { username: username.clone(), uid: uid.clone(), groups, extra: BTreeMap::new() };
            users.insert(sha256_hex(token.as_bytes()), user);
        }
        Ok(Self(users))
    }
}

/// Splits a line of CSV. Within quotes a comma is text, and two quotes stand for one.
fn split_columns(line: &str) -> Vec<String> {
    let mut columns = Vec::new();
    let mut column = String::new();
    let mut is_quoted = false;
    let mut chars = line.chars().peekable();

    while let Some(next) = chars.next() {
        match next {
            '"' if is_quoted && chars.next_if_eq(&'"').is_some() => column.push('"'),
            '"' => is_quoted = !is_quoted,
            ',' if !is_quoted => columns.push(std::mem::take(&mut column)),
            other => column.push(other),
        }
    }

    columns.push(column);
    columns
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_name_users() {
        let file: TokenFile = "a,ann,1\r\n\nb,\"b \"\"o\"\" b\",2,\"dev,ops\",more\n".parse().expect("valid");
        let shown = |token| file.user(token).map(|user| (user.username, user.uid, user.groups.join("+")));
        assert_eq!(shown("a"), Some(("ann".into(), "1".into(), String::new())));
        assert_eq!(shown("b"), Some(("b \"o\" b".into(), "2".into(), "dev+ops".into())));
        assert_eq!(shown("c"), None);

        assert!("a,ann,1\nb,bob".parse::<TokenFile>().is_err_and(|error| error.starts_with("line 2: ")));
    }
}
