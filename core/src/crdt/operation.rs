//! The CRDT operations that clients send. A CRDT value changes only through operations; clients never send it
//! as bytes.

use bytes::Bytes;

use super::store::DotMapKey;
use crate::wire::{DecodeError, Reader, put_bytes};

/// Maximum length of a map field's name, in bytes.
pub const FIELD_BYTES_MAX: usize = 1 << 10;
/// Maximum length of a set element, in bytes.
pub const ELEMENT_BYTES_MAX: usize = 64 << 10;
/// Maximum number of set elements or map fields in one operation.
pub const OPERATION_PARTS_MAX: usize = 1_000;

/// The CRDT type of a bucket's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DataType {
    Leaf(LeafType),
    /// A map of named fields, each of a leaf type.
    Map,
}

/// A CRDT type other than a map. It can be the type of a whole value or of a map field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeafType {
    /// A CRDT that is a signed 64-bit counter.
    Counter,
    /// A set of byte strings.
    Set,
    /// A boolean flag.
    Flag,
    /// A single byte string.
    Register,
}

/// The key of a map field. Fields with the same name but different types are distinct.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Field {
    pub leaf_type: LeafType,
    /// The map field's name, 1..=[`FIELD_BYTES_MAX`] bytes.
    pub name: Bytes,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TypedOperation {
    /// An operation on a counter, set, flag or register.
    Leaf(LeafOperation),
    /// An atomic map update of 1..=[`OPERATION_PARTS_MAX`] field operations, applied in order.
    Map(Vec<FieldOperation>),
}

/// An operation on a counter, set, flag or register.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeafOperation {
    /// Adds to a counter. A negative amount decrements it.
    Increment(i64),
    /// Adds elements to a set, each of up to [`ELEMENT_BYTES_MAX`] bytes.
    Add(Vec<Bytes>),
    /// Removes elements from a set. Only the adds that the context covers are undone.
    Remove(Vec<Bytes>),
    /// Enables a flag.
    Enable,
    /// Disables a flag. Only the enables that the context covers are undone.
    Disable,
    /// Assigns these bytes to a register CRDT.
    Assign(Bytes),
}

/// An operation on one field of a map.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FieldOperation {
    /// Applies `operation` to the field with this name and the operation's type. Creates the field if it does
    /// not exist.
    Update {
        /// The name of the map field to update, 1..=[`FIELD_BYTES_MAX`] bytes.
        name: Bytes,
        operation: LeafOperation,
    },
    /// Removes a field. Only the writes that the context covers are undone.
    Remove(Field),
}

/// An invalid CRDT operation. These errors do not depend on the stored value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OperationError {
    /// The operation does not match the bucket's data type.
    #[error("the bucket holds values of type {0}; use an operation of that type")]
    WrongType(DataType),
    /// The name of a map field is empty or too long. Holds its length in bytes.
    #[error(
        "invalid map update: a field's name has {0} bytes, it must have 1..={max}",
        max = FIELD_BYTES_MAX
    )]
    FieldName(usize),
    /// A set element is too long. Holds its length in bytes.
    #[error("invalid set update: an element has {0} bytes and the limit is {max}", max = ELEMENT_BYTES_MAX)]
    Element(usize),
    /// The operation has no elements or fields, or too many.
    #[error(
        "invalid set or map update: the operation has {0} elements or fields, it must have 1..={max}",
        max = OPERATION_PARTS_MAX
    )]
    Parts(usize),
}

impl std::fmt::Display for DataType {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Leaf(LeafType::Counter) => "counter",
            Self::Leaf(LeafType::Set) => "set",
            Self::Leaf(LeafType::Flag) => "flag",
            Self::Leaf(LeafType::Register) => "register",
            Self::Map => "map",
        })
    }
}

impl TypedOperation {
    /// Validates the operation for a bucket of `data_type`.
    ///
    /// # Errors
    /// If the operation is for another type, or exceeds a limit.
    pub fn check(&self, data_type: DataType) -> Result<(), OperationError> {
        match (self, data_type) {
            (Self::Leaf(operation), DataType::Leaf(leaf_type)) if operation.leaf_type() == leaf_type => {
                operation.check()
            }
            (Self::Map(parts), DataType::Map) => {
                check_parts(parts.len())?;
                parts.iter().try_for_each(FieldOperation::check)
            }
            _ => Err(OperationError::WrongType(data_type)),
        }
    }

    /// Returns the approximate size of all names, elements and values in bytes, to account for the memory of
    /// a queued operation.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Leaf(operation) => operation.bytes(),
            Self::Map(parts) => parts
                .iter()
                .map(|part| match part {
                    FieldOperation::Update { name, operation } => name.len() + operation.bytes(),
                    FieldOperation::Remove(field) => field.name.len(),
                })
                .sum(),
        }
    }

    /// Returns true if any part of the operation is a removal, which requires the causal context from an
    /// earlier get.
    pub fn is_removal(&self) -> bool {
        match self {
            Self::Leaf(operation) => operation.is_removal(),
            Self::Map(parts) => parts.iter().any(|part| match part {
                FieldOperation::Update { operation, .. } => operation.is_removal(),
                FieldOperation::Remove(_) => true,
            }),
        }
    }

    /// Returns true if the operation assigns a register, which orders concurrent assignments by time.
    pub fn assigns_register(&self) -> bool {
        let assigns = |operation: &LeafOperation| matches!(operation, LeafOperation::Assign(_));
        match self {
            Self::Leaf(operation) => assigns(operation),
            Self::Map(parts) => parts.iter().any(|part| match part {
                FieldOperation::Update { operation, .. } => assigns(operation),
                FieldOperation::Remove(_) => false,
            }),
        }
    }
}

impl LeafOperation {
    fn bytes(&self) -> usize {
        match self {
            Self::Increment(_) | Self::Enable | Self::Disable => 8,
            Self::Add(elements) | Self::Remove(elements) => {
                elements.iter().map(|element| element.len() + 8).sum()
            }
            Self::Assign(value) => value.len(),
        }
    }

    /// Returns the type that the operation applies to.
    pub fn leaf_type(&self) -> LeafType {
        match self {
            Self::Increment(_) => LeafType::Counter,
            Self::Add(_) | Self::Remove(_) => LeafType::Set,
            Self::Enable | Self::Disable => LeafType::Flag,
            Self::Assign(_) => LeafType::Register,
        }
    }

    /// Returns true if the operation is a removal, which requires the causal context from an earlier get.
    pub fn is_removal(&self) -> bool {
        matches!(self, Self::Remove(_) | Self::Disable)
    }

    fn check(&self) -> Result<(), OperationError> {
        if let Self::Add(elements) | Self::Remove(elements) = self {
            check_parts(elements.len())?;
            if let Some(oversized) = elements.iter().find(|element| element.len() > ELEMENT_BYTES_MAX) {
                return Err(OperationError::Element(oversized.len()));
            }
        }
        Ok(())
    }
}

impl FieldOperation {
    fn check(&self) -> Result<(), OperationError> {
        let name = match self {
            Self::Update { name, operation } => {
                operation.check()?;
                name
            }
            Self::Remove(field) => &field.name,
        };
        if (1..=FIELD_BYTES_MAX).contains(&name.len()) {
            Ok(())
        } else {
            Err(OperationError::FieldName(name.len()))
        }
    }
}

impl LeafType {
    pub(super) const ALL: [Self; 4] = [Self::Counter, Self::Set, Self::Flag, Self::Register];
    const MAP_BYTE: u8 = 4;
}

impl DataType {
    pub(super) fn to_byte(self) -> u8 {
        match self {
            Self::Leaf(leaf_type) => leaf_type as u8,
            Self::Map => LeafType::MAP_BYTE,
        }
    }

    pub(super) fn from_byte(byte: u8) -> Result<Self, DecodeError> {
        if byte == LeafType::MAP_BYTE {
            return Ok(Self::Map);
        }
        let leaf_type = LeafType::ALL.get(usize::from(byte));
        leaf_type
            .map(|leaf_type| Self::Leaf(*leaf_type))
            .ok_or(DecodeError::Invalid("data type"))
    }
}

impl DotMapKey for Field {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(self.leaf_type as u8);
        put_bytes(out, &self.name);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let leaf_type = LeafType::ALL
            .get(usize::from(reader.byte()?))
            .ok_or(DecodeError::Invalid("type of a field"))?;
        Ok(Self {
            leaf_type: *leaf_type,
            name: reader.bytes()?,
        })
    }
}

fn check_parts(count: usize) -> Result<(), OperationError> {
    if (1..=OPERATION_PARTS_MAX).contains(&count) {
        Ok(())
    } else {
        Err(OperationError::Parts(count))
    }
}
