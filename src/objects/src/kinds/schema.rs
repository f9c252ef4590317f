//! The types of API objects: their fields, their JSON and protobuf (*wire*) forms, and how they merge.
//!
//! A [`Schema`] is an arena of [`Type`]s, and a [`Node`] is a position in it. Built-in kinds share one schema from the
//! *table*, a checked-in text that describes them; a custom resource has its own, built at run time from its structural
//! schema.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::HashMap;

use serde_json::{Map, Value};

/// A name from the table (borrowed from the embedded text) or from a custom resource (owned).
pub type Text = Cow<'static, str>;

/// Index of a [`Type`] in its [`Schema`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TypeId(pub(crate) u32);

/// An arena of types. Ids are valid only in their own schema.
#[derive(Debug, Default)]
pub struct Schema {
    types: Vec<Type>,
    by_name: HashMap<Text, TypeId>,
}

/// One type: a named definition of the OpenAPI document, or an anonymous list, map or scalar.
#[derive(Clone, Debug)]
pub struct Type {
    /// OpenAPI definition name such as `io.k8s.api.apps.v1.DeploymentSpec`; empty for anonymous types.
    pub name: Text,
    pub shape: Shape,
    /// Group, version and kind, if the type is an object of its own (`apps/v1`, `Deployment`).
    pub gvks: Vec<Gvk>,
    /// Field managers own the object as a whole (`x-kubernetes-map-type: atomic`).
    pub atomic: bool,
}

/// Group, version and kind of an object.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Gvk {
    /// API group, empty for the core group.
    pub group: Text,
    /// API version, such as `v1`.
    pub version: Text,
    /// Kind, such as `Deployment`.
    pub kind: Text,
}

/// The form of a value in JSON and on the protobuf wire.
#[derive(Clone, Debug)]
pub enum Shape {
    /// JSON boolean; varint on the wire.
    Bool,
    /// JSON integer in 32 bits; varint on the wire.
    Int32,
    /// JSON integer in 64 bits; varint on the wire.
    Int64,
    /// JSON number; fixed64 on the wire.
    Double,
    /// JSON string; UTF-8 bytes on the wire.
    String,
    /// Base64 string in JSON; bytes on the wire.
    Bytes,
    /// Resource quantity: JSON string or number; message with one string on the wire.
    Quantity,
    /// JSON integer or string; message of three fields on the wire.
    IntOrString,
    /// RFC 3339 time with seconds, or null; message of seconds and nanoseconds on the wire.
    Time,
    /// RFC 3339 time with microseconds, or null; the same message on the wire.
    MicroTime,
    /// Go duration text such as `1m30s`; message with nanoseconds on the wire.
    Duration,
    /// Any JSON object; message with the JSON text on the wire (`RawExtension`).
    RawExtension,
    /// Any JSON value; message with the JSON text on the wire (`JSON` of the apiextensions group).
    Json,
    /// Set of fields of a field manager: any JSON object; message with the JSON text on the wire.
    FieldsV1,
    /// A value of the given type, or a list of such values; message of two alternatives on the wire.
    OrArray(TypeId),
    /// A value of the given type, or a boolean; message of two alternatives on the wire.
    OrBool(TypeId),
    /// A value of the given type, or a list of strings; message of two alternatives on the wire.
    OrStrings(TypeId),
    List(TypeId, ListWire),
    /// JSON object with free keys and values of one type; repeated entries on the wire.
    Map(TypeId),
    /// JSON object with known fields; message on the wire.
    Object(Object),
}

/// The form of a list on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListWire {
    /// The field is repeated.
    Repeated,
    /// A message whose field 1 is repeated (lists as map values).
    Wrapped,
}

/// The fields of a message.
#[derive(Clone, Debug, Default)]
pub struct Object {
    fields: Vec<Field>,
    /// The [`abbreviate`]d name of each field. A lookup scans these instead of the fields, which are large.
    marks: Vec<u32>,
    /// For each field with a wire form: its `embedded_in`, its number and its index in `fields`. Sorted for binary
    /// search.
    wire: Vec<(Vec<u32>, u32, usize)>,
    unknown: UnknownFields,
}

/// How to treat fields that the type does not declare.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UnknownFields {
    #[default]
    Prune,
    Preserve,
}

/// One field of an object.
#[derive(Clone, Debug)]
pub struct Field {
    pub name: Text,
    /// Field number on the wire; 0 if the type has no wire form.
    pub number: u32,
    /// Field numbers of the embedded messages from which this field was flattened, outermost first.
    pub embedded_in: Vec<u32>,
    pub ty: TypeId,
    /// A pointer in Go: a zero value was set on purpose and is kept.
    pub pointer: bool,
    /// Omitted in JSON if zero.
    pub omitempty: bool,
    /// OpenAPI `required`.
    pub required: bool,
    /// Values are encrypted before they are stored.
    pub sensitive: bool,
    /// The value cannot change after creation.
    pub immutable: bool,
    /// How field managers own lists.
    pub list_type: Option<ListType>,
    /// Field managers own the map or object as a whole.
    pub atomic: bool,
    pub patch: PatchStrategy,
    /// OpenAPI format (`int32`, `date-time`, `byte`, ...), or empty.
    pub format: Text,
    pub default: Option<Value>,
    /// Allowed values; empty if any value is allowed.
    pub enumeration: Vec<Text>,
    /// Declarative validation rules: name and argument (`minimum`, `1`).
    pub rules: Vec<(Text, Text)>,
}

/// How field managers own a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListType {
    /// Owned as a whole.
    Atomic,
    /// Unordered scalars, each owned by itself.
    Set,
    /// Objects identified by the named keys.
    Map(Vec<Text>),
}

/// Directives of strategic merge patches for one field.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PatchStrategy {
    /// Lists merge instead of being replaced.
    pub merge: bool,
    /// The value is replaced as a whole, even if it is an object.
    pub replace: bool,
    /// Keys that the patch does not name are dropped (unions).
    pub retain_keys: bool,
    /// The field that identifies list items; empty for lists of scalars.
    pub merge_key: Text,
}

impl Field {
    /// Whether this is a PersistentVolume's `claimRef`, the only object reference whose fields have separate field
    /// managers in Kubernetes: users name the claim, and the controller that binds it adds its uid.
    pub(crate) fn is_granular(&self) -> bool {
        self.number != 0 && self.name == "claimRef"
    }

    /// An optional field without further properties.
    pub fn new(name: impl Into<Text>, number: u32, ty: TypeId) -> Self {
        Self {
            name: name.into(),
            number,
            embedded_in: Vec::new(),
            ty,
            pointer: false,
            omitempty: false,
            required: false,
            sensitive: false,
            immutable: false,
            list_type: None,
            atomic: false,
            patch: PatchStrategy::default(),
            format: Text::default(),
            default: None,
            enumeration: Vec::new(),
            rules: Vec::new(),
        }
    }
}

/// Objects with up to this many fields use a linear search, and larger ones a binary search.
const SEARCHED_MAX: usize = 64;

/// Packs the length of a name and its first and last byte into a number. Few fields of an object share that number.
#[inline]
fn abbreviate(name: &[u8]) -> u32 {
    let [low, high, ..] = name.len().to_le_bytes();
    let byte = |byte: Option<&u8>| byte.copied().unwrap_or(0);
    u32::from_le_bytes([low, high, byte(name.first()), byte(name.last())])
}

/// Compares two names. It compares their first bytes first, which for most names saves a call of `memcmp`.
#[inline]
fn compare_names(one: &str, other: &str) -> Ordering {
    one.as_bytes().first().cmp(&other.as_bytes().first()).then_with(|| one.cmp(other))
}

impl Object {
    pub fn new(mut fields: Vec<Field>, unknown: UnknownFields) -> Self {
        fields.sort_by(|a, b| a.name.cmp(&b.name));
        let mut wire: Vec<_> = fields
            .iter()
            .enumerate()
            .filter(|(_, f)| f.number != 0)
            .map(|(at, f)| (f.embedded_in.clone(), f.number, at))
            .collect();
        wire.sort_unstable();

        let marks = fields.iter().map(|field| abbreviate(field.name.as_bytes())).collect();
        Self { fields, marks, wire, unknown }
    }

    /// Returns the fields, ordered by JSON name.
    pub fn fields(&self) -> &[Field] {
        &self.fields
    }

    pub fn field(&self, name: &str) -> Option<&Field> {
        if self.fields.len() > SEARCHED_MAX {
            return self.fields.get(self.fields.binary_search_by(|field| (*field.name).cmp(name)).ok()?);
        }

        let mark = abbreviate(name.as_bytes());
        let mut fields = self.marks.iter().zip(&self.fields);
        fields.find(|(own, field)| **own == mark && field.name == name).map(|(_, field)| field)
    }

    /// Calls `each` for every declared field with its value in `map`. If `each` returns a value, the field is set to
    /// it. Fields and map are both sorted, so this is a merge join without lookups.
    pub(crate) fn complete(
        &self,
        map: &mut Map<String, Value>,
        mut each: impl FnMut(&Field, Option<&mut Value>) -> Option<Value>,
    ) {
        let mut entries = map.iter_mut().peekable();
        let mut added = Vec::new();
        for field in &self.fields {
            let value = loop {
                match entries.peek().map(|(name, _)| compare_names(name, &field.name)) {
                    Some(Ordering::Less) => drop(entries.next()),
                    Some(Ordering::Equal) => break entries.next().map(|(_, value)| value),
                    Some(Ordering::Greater) | None => break None,
                }
            };
            if let Some(value) = each(field, value) {
                added.push((field.name.clone().into_owned(), value));
            }
        }

        map.extend(added);
    }

    /// The field with this number in the embedded message at `path`, which is empty for the message itself.
    pub fn wire_field(&self, path: &[u32], number: u32) -> Option<&Field> {
        let at = self.wire.binary_search_by(|(p, n, _)| (p.as_slice(), *n).cmp(&(path, number))).ok()?;
        self.wire.get(at).and_then(|(_, _, field)| self.fields.get(*field))
    }

    /// Whether field `number` at `path` is an embedded message whose fields were flattened into this object.
    pub fn is_embedded(&self, path: &[u32], number: u32) -> bool {
        self.fields.iter().any(|field| {
            field.embedded_in.strip_prefix(path).and_then(<[u32]>::first).is_some_and(|first| *first == number)
        })
    }

    pub fn unknown(&self) -> UnknownFields {
        self.unknown
    }
}

impl Schema {
    /// Adds a type and returns its id. A named type must be added only once.
    pub fn add(&mut self, ty: Type) -> TypeId {
        let id = TypeId(u32::try_from(self.types.len()).expect("a schema has fewer than 2^32 types"));
        if !ty.name.is_empty() {
            self.by_name.insert(ty.name.clone(), id);
        }
        self.types.push(ty);
        id
    }

    /// Adds an anonymous type.
    pub fn add_shape(&mut self, shape: Shape) -> TypeId {
        self.add(Type { name: Text::default(), shape, gvks: Vec::new(), atomic: false })
    }

    /// Replaces a placeholder by the finished type.
    pub(crate) fn replace(&mut self, id: TypeId, ty: Type) {
        if let Some(slot) = usize::try_from(id.0).ok().and_then(|at| self.types.get_mut(at)) {
            *slot = ty;
        }
    }

    pub fn get(&self, id: TypeId) -> &Type {
        usize::try_from(id.0).ok().and_then(|at| self.types.get(at)).expect("a TypeId is only used with its own schema")
    }

    pub fn id(&self, name: &str) -> Option<TypeId> {
        self.by_name.get(name).copied()
    }

    pub fn node(&self, id: TypeId) -> Node<'_> {
        Node { schema: self, id }
    }

    /// The node of a definition, by name.
    pub fn named(&self, name: &str) -> Option<Node<'_>> {
        self.id(name).map(|id| self.node(id))
    }

    pub fn types(&self) -> impl Iterator<Item = (TypeId, &Type)> {
        self.types.iter().enumerate().map(|(at, ty)| (TypeId(u32::try_from(at).unwrap_or(u32::MAX)), ty))
    }
}

/// A type and its schema.
#[derive(Clone, Copy)]
pub struct Node<'a> {
    schema: &'a Schema,
    id: TypeId,
}

impl<'a> Node<'a> {
    pub fn id(self) -> TypeId {
        self.id
    }

    pub fn schema(self) -> &'a Schema {
        self.schema
    }

    pub fn ty(self) -> &'a Type {
        self.schema.get(self.id)
    }

    pub fn shape(self) -> &'a Shape {
        &self.ty().shape
    }

    /// Another type of the same schema.
    pub fn at(self, id: TypeId) -> Node<'a> {
        Node { schema: self.schema, id }
    }

    /// The declared fields, if this is an object.
    pub fn object(self) -> Option<&'a Object> {
        match self.shape() {
            Shape::Object(object) => Some(object),
            _ => None,
        }
    }

    /// The declared field of this name, and the node of its value.
    pub fn field(self, name: &str) -> Option<(&'a Field, Node<'a>)> {
        let field = self.object()?.field(name)?;
        Some((field, self.at(field.ty)))
    }

    /// The node of list items or map values.
    pub fn element(self) -> Option<Node<'a>> {
        match self.shape() {
            Shape::List(element, _) | Shape::Map(element) => Some(self.at(*element)),
            _ => None,
        }
    }

    /// The field at a dotted path (`spec.template.spec`), which does not name list indexes and map keys.
    pub fn path(self, path: &str) -> Option<(&'a Field, Node<'a>)> {
        let mut place = self;
        let mut found = None;
        for name in path.split('.') {
            while let Some(element) = place.element() {
                place = element;
            }
            let (field, next) = place.field(name)?;
            found = Some((field, next));
            place = next;
        }

        found
    }
}

impl std::fmt::Debug for Node<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Node({}, {:?})", self.id.0, self.ty().name)
    }
}
