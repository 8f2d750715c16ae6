//! Slurm's file name patterns, such as `slurm-%A_%3a.out`.

/// What Slurm prints for the index of a job that is in no array.
const NO_INDEX: u32 = u32::MAX - 1;
/// The most digits that a number is padded to.
const WIDTH_MAX: usize = 10;

/// The values of the placeholders.
#[derive(Debug, Clone, Copy, Default)]
pub struct FileNameValues<'a> {
    /// `%A`.
    pub cluster: u32,
    /// `%a`.
    pub index: Option<u32>,
    /// `%j`.
    pub job_id: u32,
    /// `%s`. `None` is the batch script.
    pub step: Option<u32>,
    /// `%N`, up to its first dot.
    pub host: &'a str,
    /// `%n`.
    pub node: u32,
    /// `%t`.
    pub task: u32,
    /// `%u`.
    pub user: &'a str,
    /// `%x`.
    pub name: &'a str,
}

impl FileNameValues<'_> {
    fn value(&self, letter: char, width: usize) -> Option<String> {
        let padded = |number: u32| format!("{number:0width$}");
        Some(match (letter, self.step) {
            ('%', _) => "%".to_owned(),
            ('A', _) => padded(self.cluster),
            ('a', _) => padded(self.index.unwrap_or(NO_INDEX)),
            ('J', Some(step)) => format!("{}.{step}", padded(self.job_id)),
            ('J' | 'j', _) => padded(self.job_id),
            ('s', Some(step)) => padded(step),
            ('s', None) => "batch".to_owned(),
            ('N', _) => self.host.split('.').next()?.to_owned(),
            ('n', _) => padded(self.node),
            ('t', _) => padded(self.task),
            ('u', _) => self.user.to_owned(),
            ('x', _) => self.name.to_owned(),
            _ => return None,
        })
    }

    /// Fills in a pattern. A backslash anywhere turns all placeholders off.
    pub fn expand(&self, pattern: &str) -> String {
        if pattern.contains('\\') {
            return pattern.replace('\\', "");
        }
        let (mut name, mut rest) = (String::new(), pattern);
        while let Some((before, after)) = rest.split_once('%') {
            name += before;
            let tail = after.trim_start_matches(|c: char| c.is_ascii_digit());
            let width = after[..after.len() - tail.len()].parse().unwrap_or(0);
            let letter = tail.chars().next();
            match letter.and_then(|letter| self.value(letter, WIDTH_MAX.min(width))) {
                Some(value) => (name, rest) = (name + &value, &tail[1..]),
                None => (name, rest) = (name + "%", after),
            }
        }
        name + rest
    }

    /// The absolute path of a file. Placeholders in `directory` stay as they are.
    pub fn path(&self, directory: &str, pattern: &str) -> String {
        let path = std::path::Path::new(directory).join(self.expand(pattern));
        path.to_string_lossy().into_owned()
    }
}
