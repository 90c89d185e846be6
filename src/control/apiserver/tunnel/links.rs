//! Rewrites links in proxied redirects and HTML pages, so that links to the backend go through the proxy.
//! Relative links and links to other hosts are unchanged.

use std::{future::ready, sync::mpsc};

use axum::{body::Body, extract::Request, response::Response};
use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use lol_html::{MemorySettings, element, send};

/// Attributes that hold a link.
const LINK_ATTRIBUTES: [&str; 12] = [
    "href",
    "src",
    "action",
    "formaction",
    "data",
    "poster",
    "background",
    "cite",
    "codebase",
    "longdesc",
    "manifest",
    "usemap",
];
/// Maximum size of a tag in bytes. After a longer tag, the rest of the page is passed through unchanged.
const MAX_TAG_BYTES: usize = 1 << 20;

/// The server behind the proxy.
pub(crate) struct Backend {
    /// Its scheme, host and port, as in a link.
    pub(crate) origin: String,
    /// The path prefix under which the proxy serves the backend.
    pub(crate) base: String,
}

fn is_html(headers: &HeaderMap, name: HeaderName) -> bool {
    let mut values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values.any(|value| value.to_ascii_lowercase().contains("text/html"))
}

/// Requests HTML uncompressed, so that its links can be rewritten.
pub(crate) fn prepare_request(request: &mut Request) {
    if is_html(request.headers(), header::ACCEPT) {
        request.headers_mut().remove(header::ACCEPT_ENCODING);
    }
}

impl Backend {
    /// Rewrites a link to go through the proxy. Returns `None` if it does already, or does not point to the
    /// backend.
    fn rewrite_link(&self, link: &str) -> Option<String> {
        let own = link.strip_prefix(&self.origin).filter(|path| path.is_empty() || path.starts_with('/'));
        let path = own.or(Some(link).filter(|link| link.starts_with('/') && !link.starts_with("//")))?;
        (!path.starts_with(&self.base)).then(|| format!("{}{path}", self.base))
    }

    /// Rewrites the links in a response.
    pub(crate) fn rewrite_links(self, mut answer: Response) -> Response {
        let location = answer.headers().get(header::LOCATION).and_then(|value| value.to_str().ok());
        let location =
            location.and_then(|link| HeaderValue::from_bytes(self.rewrite_link(link)?.as_bytes()).ok());
        if let Some(location) = location {
            answer.headers_mut().insert(header::LOCATION, location);
        }
        let is_readable = !answer.headers().contains_key(header::CONTENT_ENCODING);
        if !is_readable || !is_html(answer.headers(), header::CONTENT_TYPE) {
            return answer;
        }
        answer.headers_mut().remove(header::CONTENT_LENGTH);
        answer.map(|page| Body::from_stream(self.rewrite_body(page)))
    }

    fn rewrite_body(self, page: Body) -> impl Stream<Item = Result<Bytes, axum::Error>> {
        let link = element!("*", move |element: &mut send::Element<'_, '_>| {
            for name in LINK_ATTRIBUTES {
                if let Some(link) = element.get_attribute(name).and_then(|link| self.rewrite_link(&link)) {
                    element.set_attribute(name, &link)?;
                }
            }
            Ok(())
        });
        let memory = MemorySettings::new()
            .with_max_allowed_memory_usage(MAX_TAG_BYTES)
            .with_graceful_bail_out_on_memory_limit_exceeded(true);
        let settings = send::Settings::new_send()
            .append_element_content_handler(link)
            .with_memory_settings(memory)
            .with_strict(false);
        let (write, written) = mpsc::channel();
        let write = move |part: &[u8]| drop(write.send(Bytes::copy_from_slice(part)));
        let mut reader = Some(send::HtmlRewriter::new(settings, write));
        let mend = move |part: Option<Result<Bytes, axum::Error>>| {
            match (reader.take(), part.transpose()?) {
                (Some(mut open), Some(part)) => {
                    // A rewriter that fails has already written out all of its input.
                    reader = open.write(&part).is_ok().then_some(open);
                }
                (Some(open), None) => drop(open.end()),
                (None, part) => return Ok(part.unwrap_or_default()),
            }
            Ok(written.try_iter().collect::<Vec<_>>().concat().into())
        };
        let parts = page.into_data_stream().map(Some).chain(stream::once(ready(None)));
        parts.map(mend).try_filter(|part| ready(!part.is_empty()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backend() -> Backend {
        Backend { origin: "http://10.0.0.1:8080".into(), base: "/base/proxy".into() }
    }

    async fn mended(page: Vec<&'static [u8]>, kind: &'static str, encoding: Option<&'static str>) -> String {
        let parts = stream::iter(page.into_iter().map(|part| Ok::<_, axum::Error>(Bytes::from_static(part))));
        let mut answer = Response::new(Body::from_stream(parts));
        answer.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
        if let Some(encoding) = encoding {
            answer.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static(encoding));
        }
        let body =
            axum::body::to_bytes(backend().rewrite_links(answer).into_body(), usize::MAX).await.unwrap();
        String::from_utf8(body.to_vec()).unwrap()
    }

    #[tokio::test]
    async fn links_to_the_server_go_through_the_proxy() {
        for (page, expect) in [
            (r#"<a href="/x?a=1&amp;b">/x</a>"#, r#"<a href="/base/proxy/x?a=1&amp;b">/x</a>"#),
            ("<IMG alt='>' SRC = '/i.png'/>", r#"<IMG alt='>' SRC="/base/proxy/i.png" />"#),
            ("<a class=x href=/x>y", r#"<a class=x href="/base/proxy/x">y"#),
            ("<form action=http://10.0.0.1:8080/go>", r#"<form action="/base/proxy/go">"#),
            ("<a href='http://10.0.0.1:80801/'>", "<a href='http://10.0.0.1:80801/'>"),
            ("<a href=//cdn/x><a href=x><a href='#x'>", "<a href=//cdn/x><a href=x><a href='#x'>"),
            ("<a href=/base/proxy/x>", "<a href=/base/proxy/x>"),
            ("<!-- <a href=/x> --><a href=/y>", r#"<!-- <a href=/x> --><a href="/base/proxy/y">"#),
            (
                "<script src=/x>'<a href=/x>'</SCRIPT><a href=/y>",
                r#"<script src="/base/proxy/x">'<a href=/x>'</SCRIPT><a href="/base/proxy/y">"#,
            ),
            ("1 < 2 </b><p title=\"<a href=/x>\">", "1 < 2 </b><p title=\"<a href=/x>\">"),
            ("<a href='/x", "<a href='/x"),
            ("<", "<"),
            ("", ""),
        ] {
            assert_eq!(mended(vec![page.as_bytes()], "text/html; charset=utf-8", None).await, expect);
        }
        let parts: Vec<&[u8]> = vec![b"<a hr", b"ef=", b"/x", b">y"];
        assert_eq!(mended(parts, "text/html", None).await, r#"<a href="/base/proxy/x">y"#);
    }

    #[test]
    fn redirects() {
        for (location, expect) in [
            ("/login", Some("/base/proxy/login")),
            ("http://10.0.0.1:8080/login", Some("/base/proxy/login")),
            ("/base/proxy/login", None),
            ("http://elsewhere/login", None),
            ("//elsewhere/login", None),
            ("next", None),
        ] {
            assert_eq!(backend().rewrite_link(location).as_deref(), expect, "{location}");
        }
    }

    #[tokio::test]
    async fn unparsable_bodies_are_passed_through_unchanged() {
        const LINK: &[u8] = b"<a href=/x>";
        const LONG: &[u8] = &[b'x'; MAX_TAG_BYTES];
        let link = str::from_utf8(LINK).unwrap();
        assert_eq!(mended(vec![LINK], "text/html", Some("gzip")).await, link);
        assert_eq!(mended(vec![LINK], "text/plain", None).await, link);
        let long = mended(vec![b"<a title=", LONG, LONG, b">", LINK], "text/html", None).await;
        assert_eq!((long.len(), long.ends_with(link)), (10 + 2 * MAX_TAG_BYTES + LINK.len(), true));
    }
}
