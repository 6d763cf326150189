//! The attribute `#[testbed::test]`.

#![forbid(unsafe_code)]

use proc_macro::{Delimiter, Group, TokenStream, TokenTree};

/// Turns `async fn name() { … }` into `#[test] fn name() { testbed::run_test(async || { … }) }`.
#[proc_macro_attribute]
pub fn test(_: TokenStream, function: TokenStream) -> TokenStream {
    let code = |text: &str| text.parse::<TokenStream>().expect("the text is valid");
    let is_async =
        |token: &_| matches!(token, TokenTree::Ident(word) if word.to_string() == "async");
    let mut head: Vec<_> = function.into_iter().filter(|token| !is_async(token)).collect();
    let mut closure = code("async ||");
    closure.extend(head.pop());
    let mut call = code("::testbed::run_test");
    call.extend([TokenTree::from(Group::new(Delimiter::Parenthesis, closure))]);
    head.push(Group::new(Delimiter::Brace, call).into());
    code("#[::core::prelude::v1::test]").into_iter().chain(head).collect()
}
