//! The types of CEL expressions, and the unification that infers them and decides which are compatible.

use std::fmt;
use std::sync::Arc;

use super::declared::{Declared, Shape};

#[derive(Clone, Debug)]
pub(crate) enum Type {
    /// Any type; it is known at run time.
    Dyn,
    Null,
    Bool,
    Int,
    Uint,
    Double,
    Text,
    Bytes,
    Timestamp,
    Duration,
    Quantity,
    Url,
    Ip,
    Cidr,
    Semver,
    Format,
    /// A type of Kubernetes' authorization library for CEL, by its name, such as `Authorizer` or `ResourceCheck`.
    Authorization(&'static str),
    List(Arc<Type>),
    /// A map, with the types of its keys and its values. Keys are scalars.
    Map(Arc<Type>, Arc<Type>),
    Optional(Arc<Type>),
    /// The type of a type.
    Meta(Arc<Type>),
    /// An object of the schema. Two are the same type only if they are declared at the same place.
    Object(Arc<Declared>),
    /// A type that is not inferred yet; see [`Unknowns`]. In signatures, a type parameter.
    Unknown(u32),
}

impl Type {
    pub(crate) fn list(items: Self) -> Self {
        Self::List(Arc::new(items))
    }

    pub(crate) fn map(keys: Self, values: Self) -> Self {
        Self::Map(Arc::new(keys), Arc::new(values))
    }

    pub(crate) fn optional(value: Self) -> Self {
        Self::Optional(Arc::new(value))
    }

    /// Returns the type of a declared value.
    pub(crate) fn from_declared(declared: &Arc<Declared>) -> Self {
        match &declared.shape {
            Shape::Bool => Self::Bool,
            Shape::Int => Self::Int,
            Shape::Double => Self::Double,
            Shape::Text => Self::Text,
            Shape::Bytes => Self::Bytes,
            Shape::Duration => Self::Duration,
            Shape::Date | Shape::DateTime => Self::Timestamp,
            Shape::IntOrString => Self::Dyn,
            Shape::List { items, .. } => Self::list(Self::from_declared(items)),
            Shape::Map(values) => Self::map(Self::Text, Self::from_declared(values)),
            Shape::Object(_) => Self::Object(Arc::clone(declared)),
        }
    }

    /// Whether values can be sorted.
    pub(crate) const fn is_comparable(&self) -> bool {
        matches!(
            self,
            Self::Dyn
                | Self::Bool
                | Self::Int
                | Self::Uint
                | Self::Double
                | Self::Text
                | Self::Bytes
                | Self::Timestamp
                | Self::Duration
        )
    }

    pub(crate) const fn is_summable(&self) -> bool {
        matches!(self, Self::Dyn | Self::Int | Self::Uint | Self::Double | Self::Duration)
    }

    /// Whether a value may be a key of a map.
    pub(crate) const fn is_key(&self) -> bool {
        matches!(self, Self::Dyn | Self::Unknown(_) | Self::Bool | Self::Int | Self::Uint | Self::Double | Self::Text)
    }

    /// Whether all values of the type have the same size.
    pub(crate) fn is_scalar(&self) -> bool {
        match self {
            Self::Bool | Self::Double | Self::Duration | Self::Int | Self::Timestamp | Self::Uint => true,
            Self::Optional(value) => value.is_scalar(),
            _ => false,
        }
    }

    const fn accepts_null(&self) -> bool {
        matches!(
            self,
            Self::Null
                | Self::Object(_)
                | Self::Timestamp
                | Self::Duration
                | Self::Optional(_)
                | Self::Quantity
                | Self::Url
                | Self::Ip
                | Self::Cidr
                | Self::Semver
                | Self::Format
        )
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Dyn | Self::Unknown(_) => "dyn",
            Self::Null => "null",
            Self::Bool => "bool",
            Self::Int => "int",
            Self::Uint => "uint",
            Self::Double => "double",
            Self::Text => "string",
            Self::Bytes => "bytes",
            Self::Timestamp => "timestamp",
            Self::Duration => "duration",
            Self::Quantity => "kubernetes.Quantity",
            Self::Url => "kubernetes.URL",
            Self::Ip => "net.IP",
            Self::Cidr => "net.CIDR",
            Self::Semver => "kubernetes.Semver",
            Self::Format => "kubernetes.NamedFormat",
            Self::Object(_) => "object",
            Self::Authorization(name) => return write!(f, "kubernetes.authorization.{name}"),
            Self::List(items) => return write!(f, "list({items})"),
            Self::Map(keys, values) => return write!(f, "map({keys}, {values})"),
            Self::Optional(value) => return write!(f, "optional_type({value})"),
            Self::Meta(of) => return write!(f, "type({of})"),
        })
    }
}

/// The type variables of an expression, such as the type of the items of `[]`, which are inferred by unification.
#[derive(Debug, Default)]
pub(crate) struct Unknowns {
    known: Vec<Option<Type>>,
    /// The earlier values of changed entries of `known`, newest last, so that a failed unification can be undone.
    changes: Vec<(u32, Option<Type>)>,
}

impl Unknowns {
    /// Adds `count` unknown types and returns the number of the first.
    pub(crate) fn add(&mut self, count: u32) -> u32 {
        let first = u32::try_from(self.known.len()).unwrap_or(u32::MAX);
        self.known.resize(self.known.len() + count as usize, None);
        first
    }

    fn get(&self, number: u32) -> Option<&Type> {
        self.known.get(number as usize)?.as_ref()
    }

    fn set(&mut self, number: u32, ty: Type) {
        if let Some(entry) = self.known.get_mut(number as usize) {
            self.changes.push((number, entry.replace(ty)));
        }
    }

    /// The inferred type, without resolving its parts.
    pub(crate) fn shallow(&self, ty: &Type) -> Type {
        let mut ty = ty;
        while let Type::Unknown(number) = ty {
            match self.get(*number) {
                Some(known) => ty = known,
                None => break,
            }
        }
        ty.clone()
    }

    /// The inferred type, including its parts.
    pub(crate) fn resolve(&self, ty: &Type) -> Type {
        let part = |ty: &Arc<Type>| Arc::new(self.resolve(ty));
        match self.shallow(ty) {
            Type::List(items) => Type::List(part(&items)),
            Type::Map(keys, values) => Type::Map(part(&keys), part(&values)),
            Type::Optional(value) => Type::Optional(part(&value)),
            Type::Meta(of) => Type::Meta(part(&of)),
            known => known,
        }
    }

    /// Whether a value of type `from` is valid where `to` is expected. If so, what this call has inferred about unknown
    /// types is kept. Otherwise it is undone.
    pub(crate) fn accepts(&mut self, to: &Type, from: &Type) -> bool {
        let mark = self.changes.len();
        let accepted = self.try_accept(to, from);
        if !accepted {
            self.undo(mark);
        }
        accepted
    }

    /// Sets the type variable `number` to [`Type::Dyn`], whatever was inferred for it.
    pub(crate) fn set_any(&mut self, number: u32) {
        let mut number = number;
        while let Some(Type::Unknown(next)) = self.get(number) {
            number = *next;
        }
        self.set(number, Type::Dyn);
    }

    /// The current state, for [`Self::undo`].
    pub(crate) const fn mark(&self) -> usize {
        self.changes.len()
    }

    pub(crate) fn undo(&mut self, mark: usize) {
        while self.changes.len() > mark {
            if let Some((number, before)) = self.changes.pop()
                && let Some(entry) = self.known.get_mut(number as usize)
            {
                *entry = before;
            }
        }
    }

    fn try_accept(&mut self, to: &Type, from: &Type) -> bool {
        match (self.shallow(to), self.shallow(from)) {
            (Type::Unknown(a), Type::Unknown(b)) => {
                // The newer variable refers to the older one, so that chains stay short.
                if a != b {
                    self.set(a.max(b), Type::Unknown(a.min(b)));
                }
                true
            }
            (Type::Unknown(number), known) | (known, Type::Unknown(number)) => {
                let is_free = !self.mentions(&known, number);
                if is_free {
                    self.set(number, known);
                }
                is_free
            }
            (Type::Dyn, _) | (_, Type::Dyn) => {
                // An inferred type that is combined with `dyn` becomes `dyn`.
                if let (Type::Unknown(number), Type::Dyn) = (to, from) {
                    self.set(*number, Type::Dyn);
                }
                true
            }
            (Type::Null, other) | (other, Type::Null) => other.accepts_null(),
            (Type::List(to), Type::List(from)) | (Type::Optional(to), Type::Optional(from)) => {
                self.try_accept(&to, &from)
            }
            (Type::Map(keys, values), Type::Map(from_keys, from_values)) => {
                self.try_accept(&keys, &from_keys) && self.try_accept(&values, &from_values)
            }
            (Type::Object(to), Type::Object(from)) => Arc::ptr_eq(&to, &from),
            (Type::Authorization(to), Type::Authorization(from)) => to == from,
            // Any two type values, such as `int` and `string`, are compatible, because both have the type `type`.
            (Type::Meta(_), Type::Meta(_)) => true,
            (to, from) => std::mem::discriminant(&to) == std::mem::discriminant(&from),
        }
    }

    /// Whether `ty` contains the unknown type `number` (the occurs check): a type cannot be a part of itself.
    fn mentions(&self, ty: &Type, number: u32) -> bool {
        match self.shallow(ty) {
            Type::Unknown(other) => other == number,
            Type::List(part) | Type::Optional(part) | Type::Meta(part) => self.mentions(&part, number),
            Type::Map(keys, values) => self.mentions(&keys, number) || self.mentions(&values, number),
            _ => false,
        }
    }
}
