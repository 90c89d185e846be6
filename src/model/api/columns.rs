//! The columns that `kubectl get` shows for each kind.
//!
//! Names, order, priorities and cells match upstream's. Cells are pure functions of the object and the time.

use std::sync::Arc;

use jiff::Timestamp;
use meta::{Object, time};
use serde_json::Value;

use crate::jsonpath::JsonPath;

mod cells;
pub(crate) mod cluster;
pub(crate) mod core;
pub(crate) mod events;
pub(crate) mod network;
pub(crate) mod nodes;
pub(crate) mod pods;
pub(crate) mod policy;
pub(crate) mod workloads;

/// Computes a cell.
pub(crate) type CellFn = fn(&Object, Timestamp) -> Value;

/// The constant declaration of a built-in resource's printer column.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ColumnSpec {
    /// The header, as kubectl shows it in capitals.
    pub(crate) name: &'static str,
    /// The OpenAPI type.
    pub(crate) kind: &'static str,
    /// The OpenAPI format; `name` marks the name column.
    pub(crate) format: &'static str,
    /// The description in the column definition of a Table.
    pub(crate) description: &'static str,
    /// 0: always shown; 1: with `-o wide`.
    pub(crate) priority: i32,
    /// Computes the cell.
    pub(crate) cell: CellFn,
}

/// The source of the values in a column.
#[derive(Clone, Debug)]
pub enum Cell {
    /// A computed value (built-in kinds).
    Computed(CellFn),
    /// A value found by a path (custom resources' `additionalPrinterColumns`).
    Path(Arc<JsonPath>),
}

/// A column of a table.
#[derive(Clone, Debug)]
pub struct Column {
    /// The header.
    pub name: String,
    /// The OpenAPI type: `string`, `integer`, `date`, ….
    pub kind: String,
    /// The OpenAPI format; `name` marks the name column.
    pub format: String,
    /// The description in the column definition of a Table.
    pub description: String,
    /// 0: always shown; greater: with `-o wide`.
    pub priority: i32,
    /// The source of the cell's value.
    pub cell: Cell,
}

/// Name and age, for kinds without columns of their own.
pub(crate) const DEFAULT: &[ColumnSpec] = &[NAME, AGE];

pub(crate) const NAME: ColumnSpec = ColumnSpec {
    name: "Name",
    kind: "string",
    format: "name",
    description: "Name must be unique within a namespace. Is required when creating resources, although some \
                  resources may allow a client to request the generation of an appropriate name automatically. \
                  Name is primarily intended for creation idempotence and configuration definition. Cannot be \
                  updated. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names#names",
    priority: 0,
    cell: |object, _| object.name().into(),
};

pub(crate) const AGE: ColumnSpec = ColumnSpec {
    name: "Age",
    kind: "string",
    format: "",
    description: "CreationTimestamp is a timestamp representing the server time when this object was created. It \
                  is not guaranteed to be set in happens-before order across separate operations. Clients may \
                  not set this value. It is represented in RFC3339 form and is in UTC.",
    priority: 0,
    cell: |object, now| time::age(Some(object.creation_timestamp()), now).into(),
};

impl From<&ColumnSpec> for Column {
    fn from(col: &ColumnSpec) -> Self {
        Self {
            name: col.name.into(),
            kind: col.kind.into(),
            format: col.format.into(),
            description: col.description.into(),
            priority: col.priority,
            cell: Cell::Computed(col.cell),
        }
    }
}

impl Column {
    /// The name column, which comes first for every custom resource.
    pub fn name_column() -> Self {
        Self::from(&NAME)
    }

    /// The age column, for a custom resource that declares no columns.
    pub fn age_column() -> Self {
        let more = "Populated by the system. Read-only. Null for lists. More info: https://git.k8s.io/community/\
                    contributors/devel/sig-architecture/api-conventions.md#metadata";
        let description = format!("{}\n\n{more}", AGE.description);
        Self { kind: "date".into(), description, ..Self::from(&AGE) }
    }

    /// A column from an entry of a CRD's `additionalPrinterColumns`.
    ///
    /// # Errors
    /// A message when its `jsonPath` is invalid.
    pub fn from_printer(entry: &Value) -> Result<Self, String> {
        let field = |name: &str| entry[name].as_str().unwrap_or_default().to_owned();
        let priority = i32::try_from(entry["priority"].as_i64().unwrap_or_default()).unwrap_or_default();
        let path = Arc::new(JsonPath::parse(&field("jsonPath"))?);
        Ok(Self {
            name: field("name"),
            kind: field("type"),
            format: field("format"),
            description: match field("description") {
                text if text.is_empty() => {
                    format!("Custom resource definition column (in JSONPath format): {}", field("jsonPath"))
                }
                text => text,
            },
            priority,
            cell: Cell::Path(path),
        })
    }
}
