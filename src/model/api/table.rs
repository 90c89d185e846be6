//! Tables (meta.k8s.io/v1): what `kubectl get` shows. The columns of each kind are in `columns`.

use jiff::Timestamp;
use meta::{Object, time};
use serde_json::{Map, Value, json};
use std::sync::Arc;

use crate::{
    catalog::Resource,
    columns::{Cell, Column, pods, workloads},
    jsonpath::JsonPath,
};

/// How much of each object is included in its row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IncludeObject {
    /// Nothing.
    None,
    /// `PartialObjectMetadata`: type and metadata.
    #[default]
    Metadata,
    /// The whole object.
    Object,
}

impl IncludeObject {
    /// Parses the `includeObject` query parameter; `None` for an unknown value.
    pub fn from_query(text: &str) -> Option<Self> {
        match text {
            "" | "Metadata" => Some(Self::Metadata),
            "None" => Some(Self::None),
            "Object" => Some(Self::Object),
            _ => None,
        }
    }
}

/// The columns of a Scale.
pub fn scale_columns() -> Vec<Column> {
    workloads::SCALE.iter().map(Column::from).collect()
}

/// A `meta.k8s.io/v1` Table of these objects, without `metadata`: the caller adds the list's.
pub fn render(resource: &Resource, objects: &[Arc<Object>], include: IncludeObject, now: Timestamp) -> Value {
    let rows: Vec<_> = objects.iter().map(|o| row(resource, o, include, now)).collect();
    json!({
        "kind": "Table",
        "apiVersion": "meta.k8s.io/v1",
        "metadata": {},
        "columnDefinitions": definitions(resource),
        "rows": rows,
    })
}

/// The column definitions alone: a watch sends them once.
pub fn definitions(resource: &Resource) -> Value {
    resource.columns.iter().map(definition).collect()
}

fn definition(column: &Column) -> Value {
    let Column { name, kind, format, description, priority, .. } = column;
    json!({"name": name, "type": kind, "format": format, "description": description, "priority": priority})
}

/// One row.
pub fn row(resource: &Resource, object: &Object, include: IncludeObject, now: Timestamp) -> Value {
    let whole = || Value::Object(object.0.clone());
    let cells: Vec<_> = resource.columns.iter().map(|c| cell(c, object, now)).collect();
    let mut row = Map::new();
    row.insert("cells".into(), cells.into());
    if resource.group.is_empty() && resource.kind == "Pod" {
        row.extend(pods::row_conditions(object).map(|conditions| ("conditions".into(), conditions)));
    }
    match include {
        IncludeObject::None => drop(row.insert("object".into(), Value::Null)),
        IncludeObject::Metadata => {
            let metadata = object.0.get("metadata").cloned().unwrap_or_default();
            row.insert("object".into(), json!({"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": metadata}));
        }
        IncludeObject::Object => {
            row.insert("object".into(), whole());
        }
    }
    Value::Object(row)
}

fn cell(column: &Column, object: &Object, now: Timestamp) -> Value {
    match &column.cell {
        Cell::Computed(compute) => compute(object, now),
        Cell::Path(path) => custom_cell(column, path, object, now),
    }
}

/// A custom resource's cell: the first value at the path, if it has the column's type.
fn custom_cell(column: &Column, path: &JsonPath, object: &Object, now: Timestamp) -> Value {
    let found = path.find_in(object);
    let Some(first) = found.first() else { return Value::Null };
    match (column.kind.as_str(), first) {
        (_, Value::Null) => Value::Null,
        ("date", Value::String(text)) if !text.is_empty() && time::parse(text).is_none() => {
            "<invalid>".into()
        }
        ("date", Value::String(text)) => time::age(Some(text), now).into(),
        ("string", Value::String(text)) => text.as_str().into(),
        ("string", other) => other.to_string().into(),
        ("integer", Value::Number(n)) => n.as_i64().or_else(|| n.as_f64().map(|n| n as i64)).into(),
        ("number", Value::Number(_)) | ("boolean", Value::Bool(_)) => (*first).clone(),
        _ => Value::Null,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Catalog;
    use meta::GroupVersionKind;

    #[test]
    fn a_table_of_custom_resources() {
        let pods = Catalog::builtin().by_kind(&GroupVersionKind::new("", "v1", "Pod")).unwrap().clone();
        let columns = [
            json!({"name": "Size", "type": "integer", "jsonPath": ".spec.size"}),
            json!({"name": "When", "type": "date", "jsonPath": ".metadata.creationTimestamp", "priority": 1}),
            json!({"name": "Ready", "type": "string", "jsonPath": ".status.conditions[?(@.type==\"Ready\")].status"}),
        ];
        let columns = columns.iter().map(|c| Column::from_printer(c).unwrap());
        let columns = std::iter::once(Column::name_column()).chain(columns).collect();
        let resource = Resource { columns, ..Resource::clone(&pods) };
        let object =
            Object::try_from(json!({"metadata": {"name": "x", "creationTimestamp": "2026-01-01T00:59:00Z"},
            "spec": {"size": 3}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}}))
            .unwrap();
        let now = time::parse("2026-01-01T01:00:00Z").unwrap();
        let table = render(&resource, &[Arc::new(object)], IncludeObject::Metadata, now);
        assert_eq!(table["kind"], "Table");
        assert_eq!(table["rows"][0]["cells"], json!(["x", 3, "60s", "True"]));
        assert_eq!(table["rows"][0]["object"]["kind"], "PartialObjectMetadata");
        assert_eq!(table["columnDefinitions"][2]["priority"], 1);
    }

    #[test]
    fn every_kind_has_its_name_first_or_is_an_event() {
        for r in Catalog::builtin().iter() {
            let first = if r.plural == "events" { "Last Seen" } else { "Name" };
            assert_eq!(r.columns[0].name, first, "{}", r.gvk());
            assert_eq!(definitions(r).as_array().unwrap().len(), r.columns.len());
        }
    }
}
