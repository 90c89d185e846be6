//! `/metrics` and `/metrics/slis`. Object counts are read from the watch cache at each scrape.

use crate::{health, server::Server};
use axum::response::Response;

pub(crate) fn answer(server: &Server) -> Response {
    let catalog = server.catalog();
    let stored = catalog.iter().filter(|resource| resource.is_storage());
    let counts = stored.filter_map(|resource| {
        let shard = server.cache_of(resource).shard(resource)?;
        Some((&**resource, shard.len(), shard.damaged().len()))
    });
    server.metrics().render(counts)
}

pub(crate) fn slis(server: &Server) -> Response {
    health::run_all(server);
    server.metrics().slis.render()
}
