//! The recursive descent parser of CEL: turns text into a syntax tree, and expands macros. It limits the depth and the
//! size of the tree, so that code that works on the tree can use recursion.

use super::declared::unescape;
use super::lexer::{Lexer, Token};
use super::macros;
use super::number;
use super::syntax::{Expr, ExprKind, Literal, SyntaxError};

/// Maximum number of characters of an expression.
const LENGTH_MAX: usize = 100_000;
/// Maximum number of nested expressions.
pub(crate) const DEPTH_MAX: u16 = 100;

/// The tokens that can begin an expression, as messages list them.
const OPERAND: &str =
    "{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}";

/// The reserved words, which cannot be identifiers. `true`, `false`, `null` and `in` cannot either, but are not listed
/// because they have a meaning of their own.
pub(crate) const RESERVED: [&str; 17] = [
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

pub(crate) fn parse(text: &str) -> Result<Expr, SyntaxError> {
    let length = text.chars().count();
    if length > LENGTH_MAX {
        let message = format!("expression code point size exceeds limit: size: {length}, limit {LENGTH_MAX}");
        return Err(SyntaxError::new(0, message));
    }

    let mut lexer = Lexer::new(text);
    let (token, at) = lexer.next()?;
    let mut parser = Parser { text, lexer, token, at, nesting: 0 };
    let expr = parser.expression()?;
    if parser.token != Token::End {
        return Err(parser.unexpected("<EOF>"));
    }

    Ok(expr)
}

struct Parser<'a> {
    text: &'a str,
    lexer: Lexer<'a>,
    /// The next token, and where it begins.
    token: Token,
    at: usize,
    nesting: u16,
}

fn too_deep(at: usize) -> SyntaxError {
    SyntaxError::new(at, format!("expression recursion limit exceeded: {DEPTH_MAX}"))
}

/// Creates an expression and checks its depth.
pub(crate) fn node(at: usize, kind: ExprKind) -> Result<Expr, SyntaxError> {
    let deepest = |parts: &[Expr]| parts.iter().map(|part| part.depth).max().unwrap_or(0);
    let below = match &kind {
        ExprKind::Literal(_) | ExprKind::Name(_) => 0,
        ExprKind::Select { operand, .. } | ExprKind::Has { operand, .. } => operand.depth,
        ExprKind::Call { target, arguments, .. } => {
            deepest(arguments).max(target.as_ref().map_or(0, |target| target.depth))
        }
        ExprKind::List(items) => items.iter().map(|(item, _)| item.depth).max().unwrap_or(0),
        ExprKind::Map(entries) | ExprKind::Struct(_, entries) => {
            entries.iter().map(|(key, value, _)| key.depth.max(value.depth)).max().unwrap_or(0)
        }
        ExprKind::And(terms) | ExprKind::Or(terms) => deepest(terms),
        ExprKind::Fold(fold) => {
            fold.range.depth.max(fold.body.depth).max(fold.filter.as_ref().map_or(0, |filter| filter.depth))
        }
    };

    if below >= DEPTH_MAX {
        return Err(too_deep(at));
    }
    Ok(Expr { at, depth: below + 1, kind })
}

fn call(at: usize, function: &str, arguments: Vec<Expr>) -> Result<Expr, SyntaxError> {
    node(at, ExprKind::Call { function: function.to_owned(), target: None, arguments })
}

/// The text of an expression such as `a.b.c`.
pub(super) fn dotted_name(expr: &Expr) -> Option<String> {
    match &expr.kind {
        ExprKind::Name(name) => Some(name.clone()),
        ExprKind::Select { operand, field, optional: false } => Some(format!("{}.{field}", dotted_name(operand)?)),
        _ => None,
    }
}

impl Parser<'_> {
    fn advance(&mut self) -> Result<Token, SyntaxError> {
        let (next, at) = self.lexer.next()?;
        self.at = at;
        Ok(std::mem::replace(&mut self.token, next))
    }

    /// Consumes the next token if it is `mark`, and returns whether it was.
    fn eat(&mut self, mark: &str) -> Result<bool, SyntaxError> {
        let found = matches!(self.token, Token::Mark(next) if next == mark);
        if found {
            self.advance()?;
        }
        Ok(found)
    }

    fn expect(&mut self, mark: &str) -> Result<(), SyntaxError> {
        if self.eat(mark)? { Ok(()) } else { Err(self.unexpected(&format!("'{mark}'"))) }
    }

    fn unexpected(&self, expected: &str) -> SyntaxError {
        let end = self.at + self.length();
        let found = match &self.token {
            Token::End => "<EOF>",
            _ => self.text.get(self.at..end).unwrap_or_default(),
        };
        SyntaxError::new(self.at, format!("Syntax error: mismatched input '{found}' expecting {expected}"))
    }

    /// The length of the next token in bytes.
    fn length(&self) -> usize {
        match &self.token {
            Token::Name(name) => name.len(),
            Token::Mark(mark) => mark.len(),
            Token::End => 0,
            Token::Literal(_) | Token::Int(_) => {
                let rest = self.text.get(self.at..).unwrap_or_default();
                rest.find(|c: char| c.is_whitespace() || ")]},".contains(c)).unwrap_or(rest.len())
            }
        }
    }

    fn expression(&mut self) -> Result<Expr, SyntaxError> {
        self.nesting += 1;
        if self.nesting > DEPTH_MAX {
            return Err(too_deep(self.at));
        }

        let condition = self.disjunction()?;
        let at = self.at;
        let expr = if self.eat("?")? {
            let yes = self.disjunction()?;
            self.expect(":")?;
            let no = self.expression()?;
            call(at, "_?_:_", vec![condition, yes, no])?
        } else {
            condition
        };

        self.nesting -= 1;
        Ok(expr)
    }

    fn disjunction(&mut self) -> Result<Expr, SyntaxError> {
        let first = self.conjunction()?;
        let at = self.at;
        let mut terms = vec![first];
        while self.eat("||")? {
            terms.push(self.conjunction()?);
        }
        if terms.len() > 1 { node(at, ExprKind::Or(terms)) } else { Ok(terms.remove(0)) }
    }

    fn conjunction(&mut self) -> Result<Expr, SyntaxError> {
        let first = self.binary(0)?;
        let at = self.at;
        let mut terms = vec![first];
        while self.eat("&&")? {
            terms.push(self.binary(0)?);
        }
        if terms.len() > 1 { node(at, ExprKind::And(terms)) } else { Ok(terms.remove(0)) }
    }

    /// Parses relations, sums and products by precedence climbing: the operators with a precedence of at least `level`.
    fn binary(&mut self, level: u8) -> Result<Expr, SyntaxError> {
        let mut left = self.unary()?;
        while let Some((operator, name)) = self.operator().filter(|(found, _)| *found >= level) {
            let at = self.at;
            self.advance()?;
            let right = self.binary(operator + 1)?;
            left = call(at, name, vec![left, right])?;
        }
        Ok(left)
    }

    fn operator(&self) -> Option<(u8, &'static str)> {
        Some(match &self.token {
            Token::Name(name) if name == "in" => (0, "@in"),
            Token::Mark("<") => (0, "_<_"),
            Token::Mark("<=") => (0, "_<=_"),
            Token::Mark(">") => (0, "_>_"),
            Token::Mark(">=") => (0, "_>=_"),
            Token::Mark("==") => (0, "_==_"),
            Token::Mark("!=") => (0, "_!=_"),
            Token::Mark("+") => (1, "_+_"),
            Token::Mark("-") => (1, "_-_"),
            Token::Mark("*") => (2, "_*_"),
            Token::Mark("/") => (2, "_/_"),
            Token::Mark("%") => (2, "_%_"),
            _ => return None,
        })
    }

    fn unary(&mut self) -> Result<Expr, SyntaxError> {
        let at = self.at;
        let (mark, name) = match self.token {
            Token::Mark("!") => ("!", "!_"),
            Token::Mark("-") => ("-", "-_"),
            _ => return self.member(),
        };

        let mut count = 0_usize;
        while self.eat(mark)? {
            count += 1;
            // A minus before a number is part of the number.
            if mark == "-"
                && let Token::Int(value) = &self.token
            {
                let value = 0_i64.checked_sub_unsigned(*value);
                self.advance()?;
                let number = value.ok_or_else(|| SyntaxError::new(at, "invalid int literal".into()))?;
                return self.negated(count - 1, at, name, |parser| {
                    parser.members(node(at, ExprKind::Literal(Literal::Int(number)))?)
                });
            }
            if mark == "-"
                && let Token::Literal(Literal::Double(value)) = &self.token
            {
                let number = number::negate(*value);
                self.advance()?;
                return self.negated(count - 1, at, name, |parser| {
                    parser.members(node(at, ExprKind::Literal(Literal::Double(number)))?)
                });
            }
        }

        self.negated(count, at, name, Self::member)
    }

    /// Parses the operand that follows `count` negations, and applies them. An even number of negations has no effect.
    fn negated(
        &mut self,
        count: usize,
        at: usize,
        name: &str,
        operand: impl FnOnce(&mut Self) -> Result<Expr, SyntaxError>,
    ) -> Result<Expr, SyntaxError> {
        let operand = operand(self)?;
        if count.is_multiple_of(2) { Ok(operand) } else { call(at, name, vec![operand]) }
    }

    fn member(&mut self) -> Result<Expr, SyntaxError> {
        let primary = self.primary()?;
        self.members(primary)
    }

    /// Parses the selections, calls and indexes after an operand.
    fn members(&mut self, mut operand: Expr) -> Result<Expr, SyntaxError> {
        loop {
            let at = self.at;
            if self.eat(".")? {
                let optional = self.eat("?")?;
                let Token::Name(field) = &self.token else { return Err(self.unexpected("IDENTIFIER")) };
                let field = field.clone();
                if ["in", "true", "false", "null"].contains(&field.as_str()) {
                    return Err(self.unexpected("IDENTIFIER"));
                }
                self.advance()?;

                let open = self.at;
                if !optional && self.eat("(")? {
                    let arguments = self.arguments(")")?;
                    operand = macros::member(open, operand, field, arguments)?;
                } else {
                    operand = node(at, ExprKind::Select { operand: Box::new(operand), field, optional })?;
                }
            } else if self.eat("[")? {
                let name = if self.eat("?")? { "_[?_]" } else { "_[_]" };
                let index = self.expression()?;
                self.expect("]")?;
                operand = call(at, name, vec![operand, index])?;
            } else if self.token == Token::Mark("{")
                && let Some(name) = dotted_name(&operand)
            {
                self.advance()?;
                operand = node(at, ExprKind::Struct(name, self.entries(Self::field_name)?))?;
            } else {
                return Ok(operand);
            }
        }
    }

    /// Parses expressions up to a closing bracket.
    fn arguments(&mut self, close: &str) -> Result<Vec<Expr>, SyntaxError> {
        let mut arguments = Vec::new();
        if self.eat(close)? {
            return Ok(arguments);
        }

        loop {
            arguments.push(self.expression()?);
            if !self.eat(",")? {
                self.expect(close)?;
                return Ok(arguments);
            }
        }
    }

    fn primary(&mut self) -> Result<Expr, SyntaxError> {
        let at = self.at;
        match &self.token {
            Token::Int(value) => {
                let value = i64::try_from(*value).map_err(|_| SyntaxError::new(at, "invalid int literal".into()))?;
                self.advance()?;
                node(at, ExprKind::Literal(Literal::Int(value)))
            }
            Token::Literal(literal) => {
                let literal = literal.clone();
                self.advance()?;
                node(at, ExprKind::Literal(literal))
            }
            Token::Mark("(") => {
                self.advance()?;
                let inner = self.expression()?;
                self.expect(")")?;
                Ok(inner)
            }
            Token::Mark("[") => {
                self.advance()?;
                self.list(at)
            }
            Token::Mark("{") => {
                self.advance()?;
                node(at, ExprKind::Map(self.entries(Self::expression)?))
            }
            // A leading dot makes a name absolute. It has no effect, because this implementation has no namespaces for
            // names (which CEL calls containers).
            Token::Mark(".") => {
                self.advance()?;
                self.name()
            }
            Token::Name(_) => self.name(),
            Token::Mark(_) | Token::End => Err(self.unexpected(OPERAND)),
        }
    }

    fn name(&mut self) -> Result<Expr, SyntaxError> {
        let at = self.at;
        let Token::Name(name) = &self.token else { return Err(self.unexpected("IDENTIFIER")) };
        let literal = match name.as_str() {
            "true" => Some(Literal::Bool(true)),
            "false" => Some(Literal::Bool(false)),
            "null" => Some(Literal::Null),
            "in" => return Err(self.unexpected(OPERAND)),
            word if RESERVED.contains(&word) => {
                return Err(SyntaxError::new(at, format!("reserved identifier: {word}")));
            }
            _ => None,
        };

        let name = name.clone();
        self.advance()?;
        if let Some(literal) = literal {
            return node(at, ExprKind::Literal(literal));
        }

        let open = self.at;
        if self.eat("(")? {
            let arguments = self.arguments(")")?;
            return macros::global(open, name, arguments);
        }
        node(at, ExprKind::Name(name))
    }

    fn list(&mut self, at: usize) -> Result<Expr, SyntaxError> {
        let mut items = Vec::new();
        while !self.eat("]")? {
            let optional = self.eat("?")?;
            items.push((self.expression()?, optional));
            if !self.eat(",")? {
                self.expect("]")?;
                break;
            }
        }

        node(at, ExprKind::List(items))
    }

    fn field_name(&mut self) -> Result<Expr, SyntaxError> {
        let Token::Name(name) = &self.token else { return Err(self.unexpected("IDENTIFIER")) };
        let name = node(self.at, ExprKind::Literal(Literal::Text(unescape(name).into())))?;
        self.advance()?;
        Ok(name)
    }

    fn entries(
        &mut self,
        key: fn(&mut Self) -> Result<Expr, SyntaxError>,
    ) -> Result<Vec<(Expr, Expr, bool)>, SyntaxError> {
        let mut entries = Vec::new();
        while !self.eat("}")? {
            let optional = self.eat("?")?;
            let key = key(self)?;
            self.expect(":")?;
            entries.push((key, self.expression()?, optional));
            if !self.eat(",")? {
                self.expect("}")?;
                break;
            }
        }

        Ok(entries)
    }
}
