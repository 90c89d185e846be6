//! Reads the clients that the kernel remembers for session affinity, so that a new set can start with them.
//!
//! A client whose first connection falls between the reading and the transaction chooses its endpoint once more.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use crate::netlink::{Socket, attribute, attributes, ip_address, string_attribute};
use crate::table::{Name, Table, elements};

/// The netlink message that lists a set's elements, and its attributes.
const GET_ELEMENTS: u16 = 0xa0d;
const LIST_TABLE: u16 = 1;
const LIST_SET: u16 = 2;
const LIST_ELEMENTS: u16 = 3;
const ELEMENT_KEY: u16 = 1;
const ELEMENT_EXPIRATION: u16 = 5;
const DATA_VALUE: u16 = 1;

/// The script that refills the sets of clients that applying `new` empties: all of them, or, if only the difference
/// from `old` is applied, those whose timeout changes.
pub(crate) fn refill_script(new: &Table, old: Option<&Table>) -> String {
    let is_emptied = |name: &Name, timeout: Duration| {
        old.is_none_or(|old| old.client_timeouts.get(name).is_some_and(|before| *before != timeout))
    };
    let mut text = String::new();
    for (set, &timeout) in new.client_timeouts.iter().filter(|(name, timeout)| is_emptied(name, **timeout)) {
        let element = |(client, left): (IpAddr, Duration)| {
            format!("{client} timeout {}s", left.min(timeout).as_millis().div_ceil(1000).max(1)).into()
        };
        let clients = clients(new, set).unwrap_or_default();
        elements(&mut text, ("add", &new.id(), set), clients.into_iter().map(element));
    }
    text
}

/// The clients in a set with their remaining times; `None` if the kernel has no such set.
fn clients(table: &Table, set: &str) -> Option<BTreeMap<IpAddr, Duration>> {
    let filter = [string_attribute(LIST_TABLE, table.name)?, string_attribute(LIST_SET, set)?].concat();
    let read = |message: &[u8]| {
        let list = attributes(attribute(message, LIST_ELEMENTS)?);
        Some(list.filter_map(|(_, element, _)| client(element)).collect::<Vec<_>>())
    };
    Some(
        Socket::open(table.family)
            .ok()?
            .dump(GET_ELEMENTS, &filter, read)
            .ok()?
            .into_iter()
            .flatten()
            .collect(),
    )
}

fn client(element: &[u8]) -> Option<(IpAddr, Duration)> {
    let address = ip_address(attribute(attribute(element, ELEMENT_KEY)?, DATA_VALUE)?)?;
    let left = u64::from_be_bytes(*attribute(element, ELEMENT_EXPIRATION)?.first_chunk()?);
    Some((address, Duration::from_millis(left)))
}
