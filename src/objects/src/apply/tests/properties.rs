//! Property tests of server-side apply on random objects with every topology: atomic values, maps, sets and keyed
//! lists.

use proptest::prelude::{Just, Strategy, any, proptest};
use proptest::{collection, prop_oneof};
use serde_json::{Map, Value, json};

use super::random::{OneVersion, Random, every_topology};
use crate::apply::fields::FieldSet;
use crate::apply::managers::{Manager, Managers};
use crate::apply::owners::Change;
use crate::apply::topology::Type;
use crate::apply::versions::Versions;
use crate::apply::{Force, Operation};

/// One object with its field managers.
struct World {
    types: OneVersion,
    live: Value,
    managers: Managers,
}

impl World {
    fn new() -> Self {
        Self { types: every_topology(), live: json!({}), managers: Managers::default() }
    }

    fn manager(name: &str, operation: Operation) -> Manager {
        Manager { name: name.into(), operation, api_version: "v1".into(), subresource: String::new() }
    }

    fn object(&self, seed: u64) -> Value {
        Random::new(seed).value(self.types.root("v1").expect("the only version"), None)
    }

    /// Returns a random object without empty lists, which no manager can own.
    fn object_without_empty_lists(&self, seed: u64) -> Value {
        let mut object = self.object(seed);
        remove_empty_lists(&mut object);
        object
    }

    fn owned(&self, object: &Value) -> FieldSet {
        Type::root(self.types.root("v1").expect("the only version")).owned(object)
    }

    fn fields(&self, name: &str) -> FieldSet {
        self.managers
            .get(&Self::manager(name, Operation::Apply))
            .map(|record| record.fields.clone())
            .unwrap_or_default()
    }

    fn apply(&mut self, name: &str, object: &Value, force: Force) -> bool {
        let writer = Self::manager(name, Operation::Apply);
        let reset = FieldSet::default();
        let change = Change { versions: &self.types, writer: &writer, reset: &reset };
        match change.apply(&self.live, object, &mut self.managers.clone(), "", force) {
            Ok(_) => {
                self.live = change.apply(&self.live, object, &mut self.managers, "", force).expect("as before");
                true
            }
            Err(_) => false,
        }
    }

    fn update(&mut self, name: &str, object: Value) {
        let writer = Self::manager(name, Operation::Update);
        let reset = FieldSet::default();
        let change = Change { versions: &self.types, writer: &writer, reset: &reset };
        change.update(&self.live, &object, &mut self.managers, "");
        self.live = object;
    }
}

fn remove_empty_lists(value: &mut Value) {
    match value {
        Value::Object(map) => {
            map.retain(|_, member| member != &json!([]));
            map.values_mut().for_each(remove_empty_lists);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_empty_lists),
        _ => {}
    }
}

/// Generates the state after any sequence of applies and updates.
fn history() -> impl Strategy<Value = World> {
    collection::vec((0..4_u8, any::<u64>()), 0..6).prop_map(|turns| {
        let mut world = World::new();
        for (who, seed) in turns {
            let object = world.object(seed);
            match who {
                0 => drop(world.apply("one", &object, Force::Take)),
                1 => drop(world.apply("two", &object, Force::Take)),
                _ => world.update("user", object),
            }
        }
        world
    })
}

impl std::fmt::Debug for World {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {:?}", self.live, self.managers)
    }
}

/// An empty map that one manager owns stays when another manager removes the last fields in it. As in Kubernetes, the
/// map is removed if an empty list is left in it.
#[test]
fn an_owned_empty_map_stays() {
    let cases = [
        (json!({"inner": {"number": 0}}), json!({"inner": {}})),
        (json!({"inner": {"number": 0, "set": []}}), json!({})),
    ];
    for (first, expected) in cases {
        let mut world = World::new();
        assert!(world.apply("one", &first, Force::Refuse));
        assert!(world.apply("two", &json!({"inner": {}}), Force::Refuse));
        assert!(world.apply("one", &json!({}), Force::Refuse));
        assert_eq!(world.live, expected);
        assert_eq!(world.fields("two"), world.owned(&expected));
    }
}

proptest! {
    /// Applying again changes nothing and causes no conflict, and a manager owns exactly what it applied.
    #[test]
    fn apply_is_idempotent_and_ownership_exact(mut world in history(), seed: u64) {
        let object = world.object(seed);
        assert!(world.apply("one", &object, Force::Take));
        assert_eq!(world.fields("one"), world.owned(&object));

        let live = world.live.clone();
        let managers = world.managers.clone();
        assert!(world.apply("one", &object, Force::Refuse), "own fields never conflict");
        assert_eq!(world.live, live);
        for record in &managers.records {
            assert_eq!(world.managers.get(&record.manager).map(|now| &now.fields), Some(&record.fields));
        }
    }

    /// What a manager stops applying is removed, unless others own it.
    #[test]
    fn fields_without_an_owner_are_removed(seeds: [u64; 2]) {
        let mut world = World::new();
        let [first, second] = seeds.map(|seed| world.object_without_empty_lists(seed));
        assert!(world.apply("one", &first, Force::Refuse));

        if world.apply("two", &second, Force::Refuse) {
            assert!(world.apply("one", &json!({}), Force::Refuse));
            assert_eq!(world.owned(&world.live), world.owned(&second));
            assert!(world.apply("two", &json!({}), Force::Refuse));
        } else {
            assert!(world.apply("one", &json!({}), Force::Refuse));
        }

        assert!(world.owned(&world.live).is_empty(), "{}", world.live);
        assert!(world.managers.records.is_empty());
    }

    /// The order in which managers apply different fields does not matter.
    #[test]
    fn managers_of_different_fields_commute(seeds: [u64; 2], split: u16) {
        let world = World::new();
        let side = |object: Value, wanted: bool| -> Value {
            let fields = object.as_object().cloned().unwrap_or_default().into_iter().enumerate();
            let own = fields.filter(|(_, (key, _))| (split >> (key.len() % 16) & 1 == 1) == wanted);
            own.map(|(_, field)| field).collect::<Map<_, _>>().into()
        };
        let first = side(world.object(seeds[0]), true);
        let second = side(world.object(seeds[1]), false);

        let mut one = World::new();
        let mut other = World::new();
        assert!(one.apply("one", &first, Force::Refuse));
        assert!(one.apply("two", &second, Force::Refuse));
        assert!(other.apply("two", &second, Force::Refuse));
        assert!(other.apply("one", &first, Force::Refuse));

        assert_eq!(one.live, other.live);
        for name in ["one", "two"] {
            assert_eq!(one.fields(name), other.fields(name));
        }
    }

    /// No set of fields that a client may send causes a panic, and one that is valid survives a round trip.
    #[test]
    fn any_set_of_fields_is_parsed(value in fields()) {
        if let Ok(set) = FieldSet::parse(&value) {
            assert_eq!(FieldSet::parse(&set.to_value()), Ok(set.clone()));
            assert_eq!(set.paths().is_empty(), set.is_empty());
        }
    }
}

/// Generates documents that look like a `FieldsV1` set of fields, valid or not.
fn fields() -> impl Strategy<Value = Value> {
    let step = prop_oneof![
        Just(".".to_owned()),
        "f:[a-z.]{0,3}",
        "v:(1|1.0|true|null|\"a\"|\\[1\\]|[a-z\"]{0,3})",
        "k:\\{(\"a\":(1|\"x\"|\\{\\}))?\\}",
        "i:-?[0-9]{0,20}",
        any::<String>(),
    ];
    let leaf = prop_oneof![Just(json!({})), Just(json!(null)), Just(json!([1])), Just(json!("x"))];
    leaf.prop_recursive(6, 40, 5, move |inner| {
        collection::vec((step.clone(), inner), 0..5).prop_map(|steps| steps.into_iter().collect::<Map<_, _>>().into())
    })
}
