//! Reads input files within the size limits, and gives every statement an ID and a location.

use std::cell::Cell;
use std::path::{Path, PathBuf};

use crate::interface::{Environment, Error};

/// Maximum size of all input files together, which is also the limit of a cluster configuration.
const MAX_INPUT_BYTES: usize = 8 << 20;
/// Maximum number of files, counting each inclusion.
const MAX_FILES: usize = 1000;
/// Maximum number of statements in all files.
const MAX_STATEMENTS: usize = 100_000;
/// Maximum size of a pattern file or CA file that a statement names.
const MAX_REFERENCED_FILE_BYTES: usize = 64 << 10;
/// Maximum number of steps that a translation may take. Inheritance and the comparison of routing
/// rules multiply the size of the input. The limit corresponds to a few seconds.
const MAX_WORK_STEPS: usize = 50_000_000;
pub const TOO_MUCH_WORK: &str = "the input has too many combinations of rules; import it in parts";
/// Maximum length of a keyword or name in the report.
const MAX_SHOWN_NAME_LEN: usize = 63;

/// The index of a statement among all statements, in the order of reading.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StatementId(pub usize);

/// One line of configuration.
#[derive(Clone, Debug, Default)]
pub struct Statement {
    pub id: StatementId,
    /// The words without their quotes.
    pub words: Vec<String>,
}

impl Statement {
    /// Returns the word at `index`, or an empty string.
    pub fn word(&self, index: usize) -> &str {
        self.words.get(index).map_or("", String::as_str)
    }

    /// Returns the words from `index` on.
    pub fn words_from(&self, index: usize) -> &[String] {
        self.words.get(index..).unwrap_or_default()
    }
}

/// Where a statement is.
pub struct Location {
    pub file: String,
    pub line: usize,
    pub keyword: String,
}

pub enum Format {
    Haproxy,
    Keepalived,
}

/// A decoded file.
pub struct SourceFile {
    pub path: PathBuf,
    pub text: String,
}

impl SourceFile {
    /// Recognises the format by the first keyword that opens a section.
    pub fn format(&self) -> Result<Format, Error> {
        if self.text.lines().any(is_nginx_directive) {
            return Err(Error::Failed(format!(
                "{}: this is an nginx configuration, which cannot be imported; write its upstreams as services \
                 (see docs/http.md), or keep nginx behind a floating IP (see docs/floating-ip.md)",
                self.path.display()
            )));
        }
        let mut keywords = self.text.lines().filter_map(|line| line.trim().split([' ', '\t', '{']).next());
        let format = keywords.find_map(|keyword| match keyword {
            "global_defs" | "include" | "static_ipaddress" | "static_routes" => Some(Format::Keepalived),
            _ if keyword.starts_with("vrrp_") || keyword.starts_with("virtual_server") => {
                Some(Format::Keepalived)
            }
            _ => crate::haproxy::section_names::is_section_keyword(keyword).then_some(Format::Haproxy),
        });
        format.ok_or_else(|| {
            Error::Failed(format!(
                "{}: expected a keepalived or HAProxy configuration, but found no section such as vrrp_instance or \
                 frontend",
                self.path.display()
            ))
        })
    }
}

fn is_nginx_directive(line: &str) -> bool {
    let line = line.split('#').next().unwrap_or_default().trim();
    let keyword = line.split([' ', '\t']).next().unwrap_or_default();
    line.ends_with(';')
        && crate::word_list::is_listed(
            "worker_* listen server_name proxy_pass fastcgi_pass root sendfile",
            keyword,
        )
}

/// The files that have been read, and the locations of their statements.
pub struct Sources<'a> {
    pub environment: &'a dyn Environment,
    pub locations: Vec<Location>,
    bytes: usize,
    files: usize,
    work_steps: Cell<usize>,
}

impl<'a> Sources<'a> {
    pub fn new(environment: &'a dyn Environment) -> Sources<'a> {
        Sources { environment, locations: Vec::new(), bytes: 0, files: 0, work_steps: Cell::new(0) }
    }

    /// Reads a file, or the `.cfg` files of a directory in the order in which HAProxy reads them.
    pub fn read_input(&mut self, path: &Path) -> Result<Vec<SourceFile>, Error> {
        let Some(mut paths) = self.environment.list_directory(path) else {
            return Ok(vec![self.read(path)?]);
        };
        paths.retain(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            name.ends_with(".cfg") && !name.starts_with('.')
        });
        paths.sort();
        if paths.is_empty() {
            let message = "the directory has no .cfg file; name the files to import";
            return Err(Error::Failed(format!("{}: {message}", path.display())));
        }
        paths.iter().map(|path| self.read(path)).collect()
    }

    pub fn read(&mut self, path: &Path) -> Result<SourceFile, Error> {
        let failed = |reason: String| Error::Failed(format!("failed to read {}: {reason}", path.display()));
        let limit = MAX_INPUT_BYTES.saturating_sub(self.bytes) + 1;
        let bytes = self.environment.read_file(path, limit).map_err(|error| failed(error.to_string()))?;
        self.bytes += bytes.len();
        self.files += 1;
        if self.bytes > MAX_INPUT_BYTES || self.files > MAX_FILES {
            let mebibytes = MAX_INPUT_BYTES >> 20;
            return Err(failed(format!(
                "the input exceeds {mebibytes} MiB or {MAX_FILES} files; import it in parts"
            )));
        }
        Ok(SourceFile { path: path.to_owned(), text: decode(&bytes) })
    }

    /// Returns the text of a file that a statement names, unless it is unreadable or too large. A byte
    /// order mark stays, because HAProxy reads it as a part of the first pattern.
    pub fn read_referenced(&self, path: &Path) -> Option<String> {
        self.spend(MAX_REFERENCED_FILE_BYTES).ok()?;
        let bytes = self.environment.read_file(path, MAX_REFERENCED_FILE_BYTES + 1).ok()?;
        (bytes.len() <= MAX_REFERENCED_FILE_BYTES).then(|| String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Registers a statement. Its first `shown_words` words name it in the report.
    pub fn add_statement(
        &mut self,
        file: &Path,
        line: usize,
        words: Vec<String>,
        shown_words: usize,
    ) -> Result<Statement, Error> {
        let file = file.display().to_string();
        if self.locations.len() >= MAX_STATEMENTS {
            let message = format!("the input has more than {MAX_STATEMENTS} statements; import it in parts");
            return Err(Error::Failed(format!("{file}:{line}: {message}")));
        }
        let keyword: Vec<&str> = words.iter().take(shown_words).map(|word| shown_name(word)).collect();
        self.locations.push(Location { file, line, keyword: keyword.join(" ") });
        Ok(Statement { id: StatementId(self.locations.len() - 1), words })
    }

    /// Returns `file:line`.
    pub fn place(&self, id: StatementId) -> String {
        let Location { file, line, .. } = &self.locations[id.0];
        format!("{file}:{line}")
    }

    /// Counts work towards [`MAX_WORK_STEPS`]. Work that would exceed the limit is not counted,
    /// because the caller leaves it undone.
    pub fn spend(&self, steps: usize) -> Result<(), Error> {
        let total = self.work_steps.get().saturating_add(steps);
        if total > MAX_WORK_STEPS {
            return Err(Error::Failed(TOO_MUCH_WORK.to_owned()));
        }
        self.work_steps.set(total);
        Ok(())
    }
}

/// Returns `word` if it looks like a keyword, name or file name, and a placeholder otherwise.
pub fn shown_name(word: &str) -> &str {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
    if word.len() <= MAX_SHOWN_NAME_LEN && word.bytes().all(is_plain) { word } else { "..." }
}

/// Returns whether `text` stands for bytes that were not valid in the file's encoding.
pub fn has_undecoded_bytes(text: &str) -> bool {
    text.contains(char::REPLACEMENT_CHARACTER)
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. Other encodings differ only outside ASCII, and
/// [`has_undecoded_bytes`] finds those places.
fn decode(bytes: &[u8]) -> String {
    // An editor may have appended a single byte, such as a line feed.
    let whole_units = |bytes: &[u8]| -> usize { bytes.len() / 2 * 2 };
    match bytes {
        [0xff, 0xfe, rest @ ..] => String::from_utf16le_lossy(&rest[..whole_units(rest)]),
        [0xfe, 0xff, rest @ ..] => String::from_utf16be_lossy(&rest[..whole_units(rest)]),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => String::from_utf8_lossy(rest).into_owned(),
    }
}
