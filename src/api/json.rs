//! Protobuf's JSON format, with the options of etcd's gateway.

use std::cell::Cell;
use std::collections::HashSet;
use std::fmt::{self, Formatter};

use model::CommandError;
use prost_reflect::{DeserializeOptions, DynamicMessage, MessageDescriptor, SerializeOptions};
use serde::de::{DeserializeSeed, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Deserializer, Serializer};
use tonic::Status;

/// Parses a message. An empty text is an empty message, and unknown fields are ignored. All its lists together may have
/// `max_elements`, because an element takes far more memory than its text.
pub(super) fn parse(
    text: &[u8],
    descriptor: &MessageDescriptor,
    max_elements: usize,
) -> Result<DynamicMessage, Status> {
    if text.trim_ascii().is_empty() {
        return Ok(DynamicMessage::new(descriptor.clone()));
    }
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let elements = Cell::new(0);
    let unique =
        UniqueFields(Some(descriptor.clone()), &elements).deserialize(&mut Deserializer::from_slice(text));
    if elements.get() > max_elements {
        let is_txn = descriptor.name() == "TxnRequest";
        let error = if is_txn { CommandError::TooManyOperations } else { CommandError::RequestTooLarge };
        return Err(Status::invalid_argument(error.to_string()));
    }
    let parsed = unique.and_then(|()| {
        let mut json = Deserializer::from_slice(text);
        DynamicMessage::deserialize_with_options(descriptor.clone(), &mut json, &options)
    });
    parsed.map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Writes a message: field names as in the definition, no default values, and 64-bit numbers as text.
pub(super) fn write(message: &DynamicMessage, text: &mut Vec<u8>) -> Result<(), Status> {
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .skip_default_fields(true)
        .stringify_64_bit_integers(true);
    message
        .serialize_with_options(&mut Serializer::new(text), &options)
        .map_err(|error| Status::internal(error.to_string()))
}

/// Checks that a text has no field of a message twice, which Go's library rejects. A proxy that inspects requests might see
/// the other one. None for the value of an unknown field. Also counts the elements of lists.
struct UniqueFields<'count>(Option<MessageDescriptor>, &'count Cell<usize>);

impl<'de> DeserializeSeed<'de> for UniqueFields<'_> {
    type Value = ();

    fn deserialize<D: serde::Deserializer<'de>>(self, value: D) -> Result<(), D::Error> {
        value.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for UniqueFields<'_> {
    type Value = ();

    fn expecting(&self, text: &mut Formatter<'_>) -> fmt::Result {
        text.write_str("a value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let mut found = HashSet::new();
        while let Some(name) = fields.next_key::<String>()? {
            // Both names of a field are valid.
            let by_name = |message: &MessageDescriptor| {
                message.get_field_by_json_name(&name).or_else(|| message.get_field_by_name(&name))
            };
            let field = self.0.as_ref().and_then(by_name);
            if field.as_ref().is_some_and(|field| !found.insert(field.number())) {
                return Err(A::Error::custom(format!("duplicate field {name:?}")));
            }
            let message = field.and_then(|field| field.kind().as_message().cloned());
            fields.next_value_seed(Self(message, self.1))?;
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<(), A::Error> {
        while values.next_element_seed(Self(self.0.clone(), self.1))?.is_some() {
            self.1.set(self.1.get() + 1);
        }
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }
}
