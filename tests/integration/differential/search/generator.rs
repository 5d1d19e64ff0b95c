//! Generates documents and queries for the two indexes, which have the same field names.
//!
//! The generator avoids these differences:
//!
//! - If a phrase repeats a word, RediSearch also matches a document that has the word only once.
//! - In dialect 1, RediSearch continues a list of tags after its `}` if a `|` follows.
//! - RediSearch counts each vector as an occurrence of the most frequent word, which lowers a TFIDF score.
//! - In an intersection, RediSearch sometimes uses either a word or its stem, but not both, to compute the
//!   score and the distance between words.
//! - RediSearch extends the slop of a group to the clauses beside the group. Likewise, the option FILTER
//!   becomes a part of a phrase.
//! - A negated VECTOR_RANGE of RediSearch can match a document within the range.
//! - In an intersection with a negated word, RediSearch can miss the last document if that document has the
//!   word only in other fields.
//! - A fuzzy term of RediSearch also matches stems, and some words with one more letter.
//! - RediSearch keeps the document that RENAME overwrites.
//! - In dialect 3, RediSearch returns the only value of a SORTABLE field without the array.
//! - The scorer `BM25` of RediSearch 2.10 ignores the weight of a word.

use aikv_sys::util::rng::Rng;

pub type Request = Vec<Vec<u8>>;

const FIELDS: [(&str, &str); 8] = [
    ("title", "TEXT WEIGHT 2"),
    ("body", "TEXT"),
    ("color", "TAG INDEXMISSING"),
    ("size", "TAG SORTABLE"),
    ("price", "NUMERIC"),
    ("serial", "NUMERIC SORTABLE"),
    ("place", "GEO"),
    ("vector", "VECTOR FLAT 6 TYPE FLOAT32 DIM 4 DISTANCE_METRIC L2"),
];
pub const KEYS: u64 = 40;
const WORDS: &str =
    "run running runs runner dog dogs cat catalog Hello help held world word words snake_case 42nd über";
const COLORS: &[&str] = &["red", "Green", "blue", "black", "navy blue", "off-white"];

/// The name of an index, which is also the prefix of its keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Index {
    Hash,
    Json,
}

impl Index {
    pub fn name(self) -> &'static str {
        if self == Index::Hash { "hash" } else { "json" }
    }

    pub fn create(self) -> Request {
        let field = |(name, kind): (&str, &str)| match self {
            Index::Hash => format!("{name} {kind}"),
            Index::Json => format!("$.{name} AS {name} {kind}"),
        };
        let name = self.name();
        words(&format!("FT.CREATE {name} ON {name} PREFIX 1 {name}: SCHEMA {}", FIELDS.map(field).join(" ")))
    }
}

/// How the elements of two replies are compared.
#[derive(Clone, Copy)]
pub enum Comparison {
    InOrder,
    /// The rows can have any order. Each has this many elements, and the first element is not a row.
    Rows(usize),
    /// The rows are in order, but the fields of each document can have any order.
    AllFields,
    AsSet,
}

pub struct Command {
    pub request: Request,
    pub comparison: Comparison,
}

impl From<Request> for Command {
    fn from(request: Request) -> Command {
        Command { request, comparison: Comparison::InOrder }
    }
}

pub fn words(line: &str) -> Request {
    line.split_whitespace().map(Vec::from).collect()
}

pub struct Generator {
    pub rng: Rng,
    /// The index and the dialect of the current command.
    index: Index,
    dialect: u64,
    /// Each write takes the next serial number, so that SORTBY has no ties.
    serial: u64,
    /// False if documents must have no vectors.
    pub has_vectors: bool,
}

impl Generator {
    pub fn new(rng: Rng) -> Generator {
        Generator { rng, index: Index::Hash, dialect: 1, serial: 0, has_vectors: true }
    }

    fn pick<'a>(&mut self, all: &[&'a str]) -> &'a str {
        all[self.rng.below(all.len() as u64) as usize]
    }

    fn word(&mut self) -> &'static str {
        self.pick(&WORDS.split(' ').collect::<Vec<_>>())
    }

    fn distinct_words(&mut self) -> String {
        let mut words = vec![self.word(), self.word()];
        words.extend((self.rng.below(4) == 0).then(|| self.word()));
        let has_repeat = (1..words.len()).any(|at| words[..at].contains(&words[at]));
        if has_repeat { self.distinct_words() } else { words.join(" ") }
    }

    fn text(&mut self) -> String {
        let count = 3 + self.rng.below(6);
        (0..count).map(|_| [self.word(), self.pick(&[" ", " ", " ", ", ", " the ", "-"])].concat()).collect()
    }

    fn floats(&mut self) -> [f32; 4] {
        [(); 4].map(|()| self.rng.below(1 << 20) as f32 / (1 << 20) as f32)
    }

    fn blob(&mut self) -> Vec<u8> {
        self.floats().iter().flat_map(|float| float.to_le_bytes()).collect()
    }

    fn key(&mut self) -> String {
        format!("{}:{}", self.index.name(), self.rng.below(KEYS))
    }

    fn choose_index_and_dialect(&mut self) {
        self.index = if self.rng.below(3) == 0 { Index::Json } else { Index::Hash };
        self.dialect = 1 + self.rng.below(3);
    }

    // ---- Writes ----

    /// Generates a write that sets most fields of one document.
    pub fn document(&mut self, index: Index, number: u64) -> Request {
        self.serial += 1;
        let (key, serial) = (format!("{}:{number}", index.name()), self.serial);
        let (size, title, body) = (self.pick(&["small", "medium", "large"]), self.text(), self.text());
        let colors = [self.pick(COLORS), self.pick(COLORS)];
        let place = format!("{},{}", self.rng.below(4), self.rng.below(4));
        let price = if self.rng.below(20) == 0 { "true".to_owned() } else { self.rng.below(20).to_string() };
        let values: [Vec<u8>; 6] = match index {
            Index::Hash => {
                [title.into(), body.into(), colors.join(", ").into(), price.into(), place.into(), self.blob()]
            }
            Index::Json => [
                format!("\"{title}\""),
                format!("[\"{body}\",\"{}\"]", self.text()),
                format!("{colors:?}"),
                format!("[{price},{}.5]", self.rng.below(20)),
                format!("\"{place}\""),
                format!("{:?}", self.floats()),
            ]
            .map(Vec::from),
        };
        let names = ["title", "body", "color", "price", "place", "vector"];
        let names = names.into_iter().take(names.len() - usize::from(!self.has_vectors));
        let fields = names.zip(values).filter(|_| self.rng.below(4) > 0);
        if index == Index::Hash {
            let fields = fields.flat_map(|(name, value)| [name.into(), value]);
            return words(&format!("HSET {key} serial {serial} size {size}"))
                .into_iter()
                .chain(fields)
                .collect();
        }
        let members: String =
            fields.map(|(name, value)| format!(",\"{name}\":{}", String::from_utf8_lossy(&value))).collect();
        let json = format!("{{\"serial\":{serial},\"size\":\"{size}\"{members}}}");
        [words(&format!("JSON.SET {key} $")), vec![json.into()]].concat()
    }

    pub fn write(&mut self) -> Command {
        self.choose_index_and_dialect();
        let (key, field) = (self.key(), self.pick(&["title", "body", "color", "price", "place", "vector"]));
        Command::from(match (self.rng.below(20), self.index) {
            (0, _) => words(&format!("DEL {key}")),
            (1, _) => words(&format!("FT.DEL {} {key}", self.index.name())),
            (2, _) => words(&format!("RENAMENX {key} {}", self.key())),
            (3 | 4, Index::Hash) => words(&format!("HDEL {key} {field}")),
            (3 | 4, Index::Json) => words(&format!("JSON.DEL {key} $.{field}")),
            (5, _) => words(&format!("FT.MGET {} {key} {}", self.index.name(), self.key())),
            (_, index) => {
                let number = self.rng.below(KEYS);
                self.document(index, number)
            }
        })
    }

    // ---- Queries ----

    fn text_clause(&mut self) -> String {
        match self.rng.below(if self.dialect == 1 { 8 } else { 10 }) {
            0..4 => self.word().to_owned(),
            4 => format!("\"{}\"", self.distinct_words()),
            5 => self.pick(&["he*", "wor*", "cat*", "*ing", "*or*", "üb*", "h*"]).to_owned(),
            6 => self.pick(&["%wold%", "%hell%", "%%ctlog%%", "%dag%"]).to_owned(),
            7 => format!("({} | {})", self.word(), self.word()),
            8 => self.pick(&["w'wor?'", "w'*u*n*'", "w'?el?'", "w'd?g*'"]).to_owned(),
            _ => "$word".to_owned(),
        }
    }

    fn value_clause(&mut self) -> String {
        match self.rng.below(if self.dialect == 1 { 5 } else { 9 }) {
            0 | 1 => {
                let tags = ["red", "GREEN", "blue | black", "bl*", "*ue", "pink", "navy blue", r"off\-white"];
                format!("@color:{{{}}}", self.pick(&tags))
            }
            2 | 3 => {
                format!("@price:[{} {}]", self.pick(&["-inf", "3", "(5"]), self.pick(&["+inf", "12", "(9"]))
            }
            4 => format!("@place:[{} 1 {}]", self.rng.below(4), self.pick(&["50 km", "130 km", "170 mi"])),
            5 => format!("@price{}{}", self.pick(&["==", "!=", "<", "<=", ">", ">="]), self.rng.below(20)),
            6 => "ismissing(@color)".to_owned(),
            7 => format!("@vector:[VECTOR_RANGE {} $v]", self.pick(&["0.1", "0.4", "0.9"])),
            _ => self.pick(&["@color:{$tag}", "@price:[$number 15]", "@color:{\"off-white\"}"]).to_owned(),
        }
    }

    fn clause(&mut self, depth: u64) -> String {
        match self.rng.below(if depth < 2 { 13 } else { 6 }) {
            0 | 1 => self.text_clause(),
            2 => format!("(@{}:({}))", self.pick(&["title", "body", "title|body"]), self.text_clause()),
            3..6 => self.value_clause(),
            6 | 7 => format!("({} {})", self.clause(depth + 1), self.clause(depth + 1)),
            8 | 9 => format!("({} | {})", self.left_alternative(depth + 1), self.clause(depth + 1)),
            10 => match self.clause(depth + 1) {
                clause if ["@vector", "@title", "@body"].iter().any(|it| clause.contains(it)) => clause,
                clause => format!("(-{clause})"),
            },
            11 => format!("({} ~{})", self.clause(depth + 1), self.clause(depth + 1)),
            // The precedence depends on the dialect.
            _ => {
                let [a, b, c] = [(); 3].map(|()| format!("{}{}", self.pick(&["", "", "-"]), self.word()));
                format!("({a}{}{b}{}{c})", self.pick(&[" ", "|"]), self.pick(&[" ", "|"]))
            }
        }
    }

    fn left_alternative(&mut self, depth: u64) -> String {
        let clause = self.clause(depth);
        if self.dialect == 1 && clause.ends_with('}') { format!("({clause})") } else { clause }
    }

    fn filter(&mut self) -> String {
        if self.rng.below(10) == 0 { "*".to_owned() } else { self.clause(0) }
    }

    fn command(&mut self, name: &str, query: String, options: &str, comparison: Comparison) -> Command {
        let mut request = words(&format!("FT.{name} {}", self.index.name()));
        request.push(query.into());
        request.extend(words(&format!("{options} DIALECT {}", self.dialect)));
        if self.dialect > 1 {
            request.extend(words(&format!("PARAMS 8 word {} tag Red number 7 v", self.word())));
            request.push(self.blob());
        }
        Command { request, comparison }
    }

    pub fn search(&mut self) -> Command {
        self.choose_index_and_dialect();
        let mut query = self.filter();
        let (options, comparison) = match self.rng.below(12) {
            0..4 => {
                if self.rng.below(10) == 0 {
                    query = format!("-@title:({})", self.text_clause());
                }
                ("NOCONTENT LIMIT 0 100".to_owned(), Comparison::Rows(1))
            }
            4 | 5 => {
                let keys = format!("INKEYS 3 {} {} {}", self.key(), self.key(), self.key());
                let fields = if query.contains('-') { "" } else { "INFIELDS 1 body" };
                let range = if query.contains('"') { "" } else { "FILTER price 2 (14" };
                let option = self.pick(&["VERBATIM", fields, range, &keys]);
                (format!("NOCONTENT {option} LIMIT 0 100"), Comparison::Rows(1))
            }
            6 | 7 if self.dialect == 3 && self.index == Index::Json => {
                ("RETURN 4 title price color place LIMIT 0 100".to_owned(), Comparison::Rows(2))
            }
            6 | 7 => {
                let fields =
                    self.pick(&["RETURN 1 serial", "RETURN 5 title price color AS c", "WITHSORTKEYS"]);
                let comparison =
                    if fields.starts_with("RETURN") { Comparison::InOrder } else { Comparison::AllFields };
                let (order, offset) = (self.pick(&["ASC", "DESC"]), self.rng.below(3));
                (format!("{fields} SORTBY serial {order} LIMIT {offset} 5"), comparison)
            }
            8 | 9 if self.dialect > 1 => {
                query = format!("({query})=>[KNN {} @vector $v AS distance]", 1 + self.rng.below(5));
                ("RETURN 1 distance SORTBY distance".to_owned(), Comparison::InOrder)
            }
            10 if self.index == Index::Hash => {
                query = format!("@title:{}", self.word());
                let markup = self.pick(&["HIGHLIGHT", "SUMMARIZE LEN 4 HIGHLIGHT", "SUMMARIZE"]);
                (format!("RETURN 1 title {markup} LIMIT 0 100"), Comparison::Rows(2))
            }
            _ => {
                let option = self.pick(&["SLOP 0", "SLOP 2", "SLOP 1 INORDER", "INORDER", "", ""]);
                query = self.distinct_words();
                if option.is_empty() {
                    let (slop, in_order) = (self.rng.below(3), self.pick(&["true", "false"]));
                    query = format!("({query})=>{{$slop: {slop}; $inorder: {in_order}}}");
                }
                (format!("NOCONTENT VERBATIM {option} LIMIT 0 100"), Comparison::Rows(1))
            }
        };
        self.command("SEARCH", query, &options, comparison)
    }

    /// Generates a text query that returns its scores.
    pub fn scored_search(&mut self) -> Command {
        self.choose_index_and_dialect();
        let shape = self.rng.below(5);
        let expansion = if shape < 2 { "" } else { "VERBATIM" };
        let query = match shape {
            0 => self.word().to_owned(),
            1 => self.distinct_words().replace(' ', " | "),
            2 => self.distinct_words(),
            3 => format!("{} ~{}", self.word(), self.word()),
            _ => format!("@title:({})=>{{$weight: 3}} -{}", self.word(), self.word()),
        };
        let scorers = ["BM25", "TFIDF", "TFIDF.DOCNORM", "DISMAX", "DOCSCORE"];
        let scorer = self.pick(&scorers[usize::from(query.contains("$weight"))..]);
        let options = format!("NOCONTENT WITHSCORES {expansion} SCORER {scorer} LIMIT 0 100");
        self.command("SEARCH", query, &options, Comparison::Rows(2))
    }

    pub fn aggregate(&mut self) -> Command {
        self.choose_index_and_dialect();
        let query = self.filter();
        let (steps, comparison) = match self.rng.below(3) {
            0 => {
                let reducer = self.pick(&["SUM", "MIN", "MAX", "AVG", "COUNT_DISTINCT", "STDDEV"]);
                let first = "REDUCE FIRST_VALUE 4 @serial BY @serial DESC";
                let steps = format!("GROUPBY 1 @size REDUCE COUNT 0 AS n REDUCE {reducer} 1 @serial {first}");
                (steps, Comparison::Rows(1))
            }
            1 => {
                let steps = "APPLY @serial%7+1 AS day FILTER @day>2 GROUPBY 1 @day REDUCE COUNT 0";
                (format!("{steps} SORTBY 2 @day DESC"), Comparison::InOrder)
            }
            _ => {
                let expression = self.pick(&[
                    "upper(substr(@size,1,3))",
                    "format('%s-%s',@size,@serial)",
                    "floor(sqrt(@serial))+ceil(log2(@serial))",
                    "@serial/7+2^3",
                    "contains(@size,'l')*strlen(@size)",
                    "@size=='small'||!(@serial%2)",
                    "timefmt(day(@serial*40000),'%F')",
                ]);
                let steps = format!("APPLY {expression} AS value SORTBY 2 @serial ASC MAX 100");
                (steps, Comparison::InOrder)
            }
        };
        self.command("AGGREGATE", query, &steps, comparison)
    }

    pub fn suggestion(&mut self) -> Command {
        let line = match self.rng.below(3) {
            0 => format!("FT.SUGADD names {} {} INCR PAYLOAD p", self.word(), 1 + self.rng.below(1000)),
            1 => "FT.SUGLEN names".to_owned(),
            _ => format!(
                "FT.SUGGET names {} MAX 100 WITHSCORES",
                self.pick(&["r", "ru", "H", "wo", "üb", "x"])
            ),
        };
        Command { request: words(&line), comparison: Comparison::AsSet }
    }
}
