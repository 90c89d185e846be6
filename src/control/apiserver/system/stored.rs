//! The reports that `trireme doctor` shows. `/trireme/invalid` has the stored objects that today's rules would refuse as new
//! ones, and the keys whose value cannot be read. `/trireme/host-names` has the names that several namespaces use.
//!
//! The first names fields and rules, but no values. Only a user who may list every resource gets either.

use crate::{
    admission::scope::Scope,
    attributes::Attributes,
    authz::Authorizer,
    blocking,
    protocol::respond,
    server::Server,
    sites::{Sites, served},
    store::keys,
    user::UserInfo,
};
use api::{
    Object, Resource,
    meta::{
        field::FieldError,
        status::{Reason, Status},
    },
};
use axum::response::Response;
use http::StatusCode;
use serde_json::{Value, json};

/// The number of objects that are validated without yielding, so that a cancelled request stops soon.
const BATCH_SIZE: usize = 200;
/// The limits on the objects in each list of the report, and on the errors of each object.
const MAX_OBJECTS: usize = 1000;
const MAX_ERRORS: usize = 5;

async fn authorize(server: &Server, user: &UserInfo) -> api::Result<()> {
    let everything = Attributes::resource("list", "*", "*");
    let authorizer =
        Authorizer::of(server).ok_or_else(|| Status::service_unavailable("the API server is starting"))?;
    if !authorizer.allows(user, &everything).await {
        let why = format!("user {:?} may not list all resources, which this report needs", user.name);
        return Err(Status::new(Reason::Forbidden, why));
    }
    Ok(())
}

pub(crate) async fn host_names(server: &Server, user: &UserInfo) -> api::Result<Response> {
    authorize(server, user).await?;
    server.cache().wait_until_fresh().await?;
    let report = blocking::run(true, || {
        let unserved = served::unserved(server);
        Sites::read(server, |sites| json!(sites.claims().report(&unserved)))
    });
    Ok(respond::raw(StatusCode::OK, respond::JSON, report.to_string().into()))
}

pub(crate) async fn answer(server: &Server, user: &UserInfo) -> api::Result<Response> {
    authorize(server, user).await?;
    let (mut invalid, mut unreadable) = (Vec::new(), Vec::new());
    for r in keys::stored(&server.catalog()) {
        let damaged = server.cache_of(&r).shard(&r).map(|shard| shard.damaged()).unwrap_or_default();
        let prefix = format!("{}/{}", server.config().prefix, r.prefix.trim_matches('/'));
        unreadable.extend(damaged.iter().map(|key| format!("{prefix}/{key}")));
        // The rules of a custom resource are its owner's, and Events expire.
        if !r.custom && r.kind != "Event" {
            invalid.extend(invalid_objects(server, &r).await);
        }
    }
    invalid.truncate(MAX_OBJECTS);
    unreadable.truncate(MAX_OBJECTS);
    let report = json!({"invalid": invalid, "unreadable": unreadable});
    Ok(respond::raw(StatusCode::OK, respond::JSON, report.to_string().into()))
}

async fn invalid_objects(server: &Server, r: &Resource) -> Vec<Value> {
    let mut found = Vec::new();
    for batch in server.cache_of(r).list(r, "").0.chunks(BATCH_SIZE) {
        blocking::run(true, || {
            found.extend(batch.iter().filter_map(|entry| validate_stored(server, r, entry.parse())))
        });
        if found.len() >= MAX_OBJECTS {
            break;
        }
        tokio::task::yield_now().await;
    }
    found
}

/// The report about an object, if a client could not create it as it is.
fn validate_stored(server: &Server, r: &Resource, mut object: Object) -> Option<Value> {
    // Ephemeral containers are only added to a pod that exists.
    if r.kind == "Pod" {
        object.remove("spec.ephemeralContainers");
    }
    Scope::server(server, r, "").default(&mut object);
    let errors = strategy::validation_errors(r, "", &object, None).into_iter().take(MAX_ERRORS);
    let errors: Vec<String> = errors.map(|error| FieldError { value: None, ..error }.to_string()).collect();
    let resource = r.group_resource().to_string();
    (!errors.is_empty())
        .then(|| json!({"resource": resource, "namespace": object.namespace(), "name": object.name(), "errors": errors}))
}
