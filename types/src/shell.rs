//! Quoting for POSIX shells.
//!
//! `shlex` splits command lines for us, but does not quote them. It rejects NUL bytes, which would
//! make every caller fallible, and it quotes words such as `cpus=4,mem=64` in suggested commands.

/// `word` in single quotes, for generated scripts.
pub fn quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// `word`, quoted only if a shell would interpret it, for commands that a user reads and pastes.
pub fn quote_if_needed(word: &str) -> String {
    let is_literal = |c: char| c.is_ascii_alphanumeric() || "/-._:=,+@%".contains(c);
    if !word.is_empty() && word.chars().all(is_literal) {
        word.to_owned()
    } else {
        quote(word)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_shell_reads_each_quoted_word_back() {
        for word in ["", "a=1,b", "it's", "$HOME `id` \\ \"x\"", "a\nb", "*", "~"] {
            for quoted in [quote(word), quote_if_needed(word)] {
                let script = format!("printf '[%s]' {quoted} end");
                let output = Command::new("sh").args(["-c", &script]).output().unwrap();
                assert_eq!(output.stdout, format!("[{word}][end]").as_bytes());
            }
        }
        assert_eq!(quote_if_needed("cpus=4,mem=64"), "cpus=4,mem=64");
    }
}
