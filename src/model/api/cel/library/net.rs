//! IP addresses and CIDR blocks.

use std::net::IpAddr;

use cel::{
    Env,
    common::types::{CelBool, CelInt, CelString},
};
use ipnet::IpNet;

use super::{
    opaque::{Opaque, named},
    result::{Declared, Result, failed},
};

named!(IpAddr, "net.IP");
named!(IpNet, "net.CIDR");

type Ip = Opaque<IpAddr>;
type Cidr = Opaque<IpNet>;

pub(super) fn declare(environment: &mut Env) -> Declared {
    cel::add_overload!(environment, fn ip: (CelString) -> Result<Ip>)?;
    cel::add_overload!(environment, fn is_ip: (CelString) -> CelBool, name = "isIP")?;
    cel::add_overload!(environment, fn is_canonical: (CelString) -> Result<CelBool>, name = "ip.isCanonical")?;
    cel::add_overload!(environment, fn ip_text: (Ip) -> CelString, name = "string")?;
    cel::add_member_overload!(environment, fn family: (Ip) -> CelInt)?;
    cel::add_member_overload!(environment, fn is_unspecified: (Ip) -> CelBool)?;
    cel::add_member_overload!(environment, fn is_loopback: (Ip) -> CelBool)?;
    cel::add_member_overload!(environment, fn is_link_local_multicast: (Ip) -> CelBool)?;
    cel::add_member_overload!(environment, fn is_link_local_unicast: (Ip) -> CelBool)?;
    cel::add_member_overload!(environment, fn is_global_unicast: (Ip) -> CelBool)?;
    cel::add_overload!(environment, fn cidr: (CelString) -> Result<Cidr>)?;
    cel::add_overload!(environment, fn is_cidr: (CelString) -> CelBool, name = "isCIDR")?;
    cel::add_overload!(environment, fn cidr_text: (Cidr) -> CelString, name = "string")?;
    cel::add_member_overload!(environment, fn contains_ip: (Cidr, Ip) -> CelBool, name = "containsIP")?;
    cel::add_member_overload!(environment, fn contains_ip_text: (Cidr, CelString) -> Result<CelBool>,
        name = "containsIP")?;
    cel::add_member_overload!(environment, fn contains_cidr: (Cidr, Cidr) -> CelBool, name = "containsCIDR")?;
    cel::add_member_overload!(environment, fn contains_cidr_text: (Cidr, CelString) -> Result<CelBool>,
        name = "containsCIDR")?;
    cel::add_member_overload!(environment, fn address: (Cidr) -> Ip, name = "ip")?;
    cel::add_member_overload!(environment, fn masked: (Cidr) -> Cidr)?;
    cel::add_member_overload!(environment, fn prefix_length: (Cidr) -> CelInt)
}

fn parse_ip(text: &str) -> std::result::Result<IpAddr, String> {
    if text.contains('%') {
        return Err(format!("IP address {text:?} with zone value is not allowed"));
    }
    match text.parse() {
        Ok(IpAddr::V6(ip)) if ip.to_ipv4_mapped().is_some() => {
            Err(format!("IPv4-mapped IPv6 address {text:?} is not allowed"))
        }
        Ok(ip) => Ok(ip),
        Err(_) => Err(format!(
            "IP Address {text:?} parse error during conversion from string: ParseAddr({text:?}): unable to parse IP"
        )),
    }
}

fn parse_cidr(text: &str) -> std::result::Result<IpNet, String> {
    let failed = |why: &str| {
        let start = "network address parse error during conversion from string";
        format!("{start}: {start}: netip.ParsePrefix({text:?}): {why}")
    };
    let wrong = || failed("bad prefix");
    let (address, bits) = text.split_once('/').ok_or_else(|| failed("no '/'"))?;
    if bits.is_empty() || bits.starts_with(['+', '0']) && bits != "0" {
        return Err(wrong());
    }
    let bits = bits.parse().map_err(|_| wrong())?;
    IpNet::new(parse_ip(address)?, bits).map_err(|_| wrong())
}

fn ip(text: &CelString<'_>) -> Result<Ip> {
    parse_ip(text.inner()).map(Opaque).map_err(|why| failed("ip", why))
}

fn is_ip(text: &CelString<'_>) -> CelBool {
    parse_ip(text.inner()).is_ok().into()
}

fn is_canonical(text: &CelString<'_>) -> Result<CelBool> {
    Ok((ip(text)?.0.to_string() == text.inner()).into())
}

fn ip_text(ip: &Ip) -> CelString<'static> {
    ip.0.to_string().into()
}

fn family(ip: &Ip) -> CelInt {
    if ip.0.is_ipv4() { 4.into() } else { 6.into() }
}

fn is_unspecified(ip: &Ip) -> CelBool {
    ip.0.is_unspecified().into()
}

fn is_loopback(ip: &Ip) -> CelBool {
    ip.0.is_loopback().into()
}

fn is_link_local_multicast(ip: &Ip) -> CelBool {
    let local = match ip.0 {
        IpAddr::V4(ip) => ip.octets()[..3] == [224, 0, 0],
        IpAddr::V6(ip) => ip.segments()[0] & 0xff0f == 0xff02,
    };
    local.into()
}

fn is_link_local_unicast(ip: &Ip) -> CelBool {
    let local = match ip.0 {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    local.into()
}

/// As in Go, private addresses count as global unicast.
fn is_global_unicast(ip: &Ip) -> CelBool {
    let broadcast = matches!(ip.0, IpAddr::V4(ip) if ip.is_broadcast());
    let other = ip.0.is_unspecified() || ip.0.is_loopback() || ip.0.is_multicast() || broadcast;
    (!other && !*is_link_local_unicast(ip).inner()).into()
}

fn cidr(text: &CelString<'_>) -> Result<Cidr> {
    parse_cidr(text.inner()).map(Opaque).map_err(|why| failed("cidr", why))
}

fn is_cidr(text: &CelString<'_>) -> CelBool {
    parse_cidr(text.inner()).is_ok().into()
}

fn cidr_text(cidr: &Cidr) -> CelString<'static> {
    cidr.0.to_string().into()
}

fn contains_ip(cidr: &Cidr, ip: &Ip) -> CelBool {
    cidr.0.contains(&ip.0).into()
}

fn contains_ip_text(cidr: &Cidr, text: &CelString<'_>) -> Result<CelBool> {
    Ok(contains_ip(cidr, &ip(text)?))
}

fn contains_cidr(cidr: &Cidr, other: &Cidr) -> CelBool {
    cidr.0.contains(&other.0).into()
}

fn contains_cidr_text(cidr: &Cidr, text: &CelString<'_>) -> Result<CelBool> {
    Ok(contains_cidr(cidr, &self::cidr(text)?))
}

fn address(cidr: &Cidr) -> Ip {
    Opaque(cidr.0.addr())
}

fn masked(cidr: &Cidr) -> Cidr {
    Opaque(cidr.0.trunc())
}

fn prefix_length(cidr: &Cidr) -> CelInt {
    i64::from(cidr.0.prefix_len()).into()
}
