//! The HTTP client of a bucket: its proxy and the certificates that it trusts.
//!
//! ureq takes no verifier of certificates, so TLS is added here. Its own would refuse a self-signed certificate.

use std::{
    io::{Read, Write},
    path::Path,
    sync::Arc,
};

use host_base::{Error, Result};
use host_config::{no_proxy::bypasses_proxy, options::Options};
use rustls::{
    ClientConfig, ClientConnection, StreamOwned,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use ureq::{
    Agent, Proxy, ProxyProtocol,
    unversioned::{
        resolver::DefaultResolver,
        transport::{
            Buffers, ConnectProxyConnector, ConnectionDetails, Connector, Either, LazyBuffers, NextTimeout,
            TcpConnector, Transport, TransportAdapter,
        },
    },
};

/// Adds TLS to the connections for `https` URLs.
#[derive(Debug)]
struct TlsConnector(Option<Arc<ClientConfig>>);

#[derive(Debug)]
struct Tls {
    buffers: LazyBuffers,
    stream: Stream,
}

struct Stream(StreamOwned<ClientConnection, TransportAdapter>);

pub(super) fn agent(s3: &rusty_s3::Bucket, options: &Options) -> Result<Agent> {
    let url = s3.base_url();
    let is_tls = url.scheme() == "https";
    let proxy = if is_tls { &options.https_proxy } else { &options.http_proxy };
    let proxy =
        proxy.as_deref().filter(|_| !bypasses_proxy(url.host_str().unwrap_or_default(), &options.no_proxy));
    // The URL of a proxy may hold a password.
    let wrong = || {
        Error::Refused("the option http-proxy or https-proxy is not a URL with http:// or https://".into())
    };
    let is_http = |proxy: &Proxy| matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https);
    let proxy = proxy.map(|url| Proxy::new(url).ok().filter(is_http).ok_or_else(wrong)).transpose()?;
    let needs_tls = is_tls || proxy.as_ref().is_some_and(|proxy| proxy.protocol() == ProxyProtocol::Https);
    let config = Agent::config_builder()
        .proxy(proxy)
        .http_status_as_error(false)
        .max_redirects(0)
        .user_agent("trireme");
    let tls = needs_tls.then(|| tls_config(options.backup.s3_ca_file.as_deref())).transpose()?;
    let connector = ConnectProxyConnector::default().chain(TcpConnector::default()).chain(TlsConnector(tls));
    Ok(Agent::with_parts(config.build(), connector, DefaultResolver::default()))
}

fn tls_config(file: Option<&Path>) -> Result<Arc<ClientConfig>> {
    let found = match file {
        None => rustls_native_certs::load_native_certs().certs,
        Some(file) => {
            let pem = std::fs::read(file).map_err(Error::file("read the bucket's CA file", file))?;
            CertificateDer::pem_slice_iter(&pem).flatten().collect()
        }
    };
    serve::trusting(found).map(Arc::new).ok_or_else(|| {
        let name = file.map_or_else(|| "this system".into(), |file| file.display().to_string());
        Error::Refused(format!("{name} has no CA certificates: name a PEM file with s3-ca-file"))
    })
}

impl<In: Transport> Connector<In> for TlsConnector {
    type Out = Either<In, Tls>;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        plain: Option<In>,
    ) -> std::result::Result<Option<Self::Out>, ureq::Error> {
        let Some(plain) = plain else { return Ok(None) };
        let Some(config) = self.0.clone().filter(|_| details.needs_tls() && !plain.is_tls()) else {
            return Ok(Some(Either::A(plain)));
        };
        let host = details.uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let name = ServerName::try_from(host).map_err(|error| ureq::Error::BadUri(error.to_string()))?;
        let session = ClientConnection::new(config, name)?;
        let mut stream =
            StreamOwned::new(session, TransportAdapter::new(plain.boxed(), details.current_time.clone()));
        stream.sock.set_timeout(details.timeout);
        stream.conn.complete_io(&mut stream.sock)?;
        let buffers =
            LazyBuffers::new(details.config.input_buffer_size(), details.config.output_buffer_size());
        Ok(Some(Either::B(Tls { buffers, stream: Stream(stream) })))
    }
}

impl Transport for Tls {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(
        &mut self,
        amount: usize,
        timeout: NextTimeout,
    ) -> std::result::Result<(), ureq::Error> {
        let Stream(stream) = &mut self.stream;
        stream.sock.set_timeout(timeout);
        stream.write_all(&self.buffers.output()[..amount])?;
        Ok(stream.flush()?)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> std::result::Result<bool, ureq::Error> {
        let Stream(stream) = &mut self.stream;
        stream.sock.set_timeout(timeout);
        let count = stream.read(self.buffers.input_append_buf())?;
        self.buffers.input_appended(count);
        Ok(count > 0)
    }

    fn is_open(&mut self) -> bool {
        self.stream.0.sock.get_mut().is_open()
    }

    fn is_tls(&self) -> bool {
        true
    }
}

impl std::fmt::Debug for Stream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.conn.fmt(f)
    }
}
