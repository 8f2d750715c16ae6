//! Notices that a command sorts text in another order than on its user's machine.

/// Gives the workers of a map without a project the result of [`collation_for`].
pub const COLLATION_VARIABLE: &str = "ALLOT_USER_COLLATION";
/// Their results depend on the order of the locale.
const SORTING_PROGRAMS: [&[u8]; 2] = [b"comm", b"sort"];

/// The locale that orders text. All those that order by bytes are `C`.
fn collation(variable: impl Fn(&str) -> Option<String>) -> String {
    let mut values = ["LC_ALL", "LC_COLLATE", "LANG"]
        .into_iter()
        .filter_map(variable);
    let value = values.find(|it| !it.is_empty()).unwrap_or_default();
    match value.split('.').next() {
        Some("" | "C" | "POSIX") | None => "C".to_owned(),
        Some(name) => name.to_owned(),
    }
}

/// This process' collation, if these lines for a shell sort, and choose no locale themselves.
pub fn collation_for(texts: &[Vec<u8>]) -> Option<String> {
    let is_separator = |it: &u8| it.is_ascii_whitespace() || b"|;&`".contains(it);
    let words = || texts.iter().flat_map(|it| it.split(is_separator));
    let sorts = words().any(|it| SORTING_PROGRAMS.contains(&it.strip_prefix(b"$(").unwrap_or(it)));
    let sets_locale = |word: &[u8]| word.starts_with(b"LC_") || word.starts_with(b"LANG=");
    (sorts && !words().any(sets_locale)).then(|| collation(|name| std::env::var(name).ok()))
}

/// What the user is told if a task with these variables has another collation than the `users`.
pub fn collation_remark(users: &str, variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let own = collation(variable);
    (own != users).then(|| {
        let value = if users == "C" { "C".to_owned() } else { format!("{users}.UTF-8") };
        format!("the command sorts in the locale {own}, and yours is {users}; for your order, pass `--env LC_ALL={value}`, if the agents have that locale")
    })
}
