//! Serves a single HTML page.

use std::rc::Rc;

use hyper::StatusCode;
use hyper::server::conn::http1::Builder;

use super::connection::{Handler, Request, Response, answer, content, method_refusal, plain};
use super::{Acceptor, LocalBoxFuture, spawn};

struct Page(String);

pub(super) async fn serve(acceptor: Acceptor, html: String) {
    let page = Rc::new(Page(html));
    loop {
        let (stream, page) = (Box::new(acceptor.accept().await), Rc::clone(&page));
        spawn(async move { answer(Builder::new(), stream, &*page).await });
    }
}

impl Handler for Page {
    fn respond(&self, request: Request) -> LocalBoxFuture<'_, Response> {
        Box::pin(std::future::ready(match request.uri().path() {
            "/" => method_refusal(&request).unwrap_or_else(|| content("text/html; charset=utf-8", self.0.clone())),
            _ => plain(StatusCode::NOT_FOUND, "not found; the page is at /"),
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{Ipv4Addr, TcpStream};

    use crate::web::{Service, listen};

    #[test]
    fn only_get_and_head_of_the_root_are_served() {
        let listener = listen((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let address = listener.local_addr().unwrap();
        let service = Service::page(listener, "<p>".to_owned()).unwrap();
        for (request, status, header, end) in [
            ("GET /?a", 200, "content-type: text/html", "\r\n\r\n<p>"),
            ("HEAD /", 200, "content-length: 3\r\n", "\r\n\r\n"),
            ("POST /", 405, "allow: GET,HEAD\r\n", "use GET\n"),
            ("POST /a", 404, "content-type: text/plain", "is at /\n"),
        ] {
            let (mut stream, mut reply) = (TcpStream::connect(address).unwrap(), String::new());
            stream.write_all(format!("{request} HTTP/1.1\r\n\r\n").as_bytes()).unwrap();
            stream.read_to_string(&mut reply).unwrap();
            assert!(reply.starts_with(&format!("HTTP/1.1 {status}")), "{reply}");
            assert!(reply.contains(header) && reply.ends_with(end), "{reply}");
        }
        service.stop();
    }
}
