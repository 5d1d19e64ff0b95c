//! The data and the operations of each family.

use super::Family;

pub const FAMILIES: &[Family] =
    &[KNN, VECTOR_SETS, SEARCH, JSON, TIME_SERIES, SKETCHES, GEO, COUNTING, FIELD_TTLS, LUA, PATTERNS];

const KNN: Family = Family {
    name: "KNN",
    data: &[
        (
            1,
            "FT.CREATE graph PREFIX 1 g: SCHEMA year NUMERIC v VECTOR HNSW 6 TYPE FLOAT32 DIM 384 \
             DISTANCE_METRIC COSINE",
        ),
        (1, "FT.CREATE wide PREFIX 1 g: SCHEMA v VECTOR FLAT 6 TYPE FLOAT32 DIM 384 DISTANCE_METRIC IP"),
        (1, "FT.CREATE narrow PREFIX 1 n: SCHEMA v VECTOR FLAT 6 TYPE FLOAT32 DIM 48 DISTANCE_METRIC L2"),
        (4_000, "HSET g:<i> year <30> v <vector:384>"),
        (30_000, "HSET n:<i> v <vector:48>"),
    ],
    subscriptions: &[],
    cases: &[
        (
            "HNSW",
            "FT.SEARCH graph '*=>[KNN 10 @v $q EF_RUNTIME 50]' PARAMS 2 q <vector:384> NOCONTENT DIALECT 2",
        ),
        (
            "HNSW with a filter",
            "FT.SEARCH graph '@year:[0 4]=>[KNN 10 @v $q]' PARAMS 2 q <vector:384> NOCONTENT DIALECT 2",
        ),
        (
            "FLAT, 50 of 384 dimensions",
            "FT.SEARCH wide '*=>[KNN 50 @v $q AS d]' PARAMS 2 q <vector:384> SORTBY d RETURN 1 d DIALECT 2",
        ),
        (
            "FLAT, 48 dimensions",
            "FT.SEARCH narrow '*=>[KNN 10 @v $q]' PARAMS 2 q <vector:48> NOCONTENT DIALECT 2",
        ),
        (
            "FLAT range",
            "FT.SEARCH narrow '@v:[VECTOR_RANGE 5 $q]' PARAMS 2 q <vector:48> NOCONTENT DIALECT 2",
        ),
    ],
};

const VECTOR_SETS: Family = Family {
    name: "vector sets",
    data: &[
        (4_000, r#"VADD bytes FP32 <vector:384> e<i> SETATTR {"stars":<5>}"#),
        (1_500, "VADD floats FP32 <vector:768> e<i> NOQUANT EF 50"),
        (1_500, "VADD bits FP32 <vector:768> e<i> BIN EF 50"),
    ],
    subscriptions: &[],
    cases: &[
        ("VSIM", "VSIM bytes FP32 <vector:384> NOTHREAD"),
        ("VSIM with a filter", "VSIM bytes FP32 <vector:384> FILTER '.stars > 3' NOTHREAD"),
        ("VSIM NOQUANT", "VSIM floats FP32 <vector:768> EF 40 NOTHREAD"),
        ("VSIM NOQUANT TRUTH", "VSIM floats FP32 <vector:768> TRUTH NOTHREAD"),
        ("VSIM BIN", "VSIM bits FP32 <vector:768> NOTHREAD"),
        ("VREM and VADD", "VREM bytes e<i> ; VADD bytes FP32 <vector:384> e<i>"),
    ],
};

const SEARCH: Family = Family {
    name: "search",
    data: &[
        (
            1,
            "FT.CREATE posts PREFIX 1 post: SCHEMA title TEXT WITHSUFFIXTRIE body TEXT author TAG SORTABLE \
             votes NUMERIC SORTABLE at GEO",
        ),
        (
            15_000,
            "HSET post:<i> title <text:4> body <text:40> author a<200> votes <5000> at <9>.<999>,4<9>.<999>",
        ),
        (5_000, "FT.SUGADD hints <word> 1 INCR"),
    ],
    subscriptions: &[],
    cases: &[
        ("two words", "FT.SEARCH posts <text:2>"),
        ("phrase", r#"FT.SEARCH posts "<text:2>" NOCONTENT"#),
        ("suffix", "FT.SEARCH posts @title:*<word> NOCONTENT DIALECT 2"),
        ("fuzzy word", "FT.SEARCH posts %<word>% NOCONTENT"),
        ("HIGHLIGHT", "FT.SEARCH posts <word> SUMMARIZE HIGHLIGHT"),
        ("tags and a range", "FT.SEARCH posts '@author:{a<200>|a<200>} @votes:[<1000> 4000]' NOCONTENT"),
        ("radius", "FT.SEARCH posts '@at:[<9> 4<9> 60 km]' NOCONTENT"),
        ("SORTBY WITHOUTCOUNT", "FT.SEARCH posts '@votes:[<500> +inf]' SORTBY votes NOCONTENT WITHOUTCOUNT"),
        ("FT.SPELLCHECK", "FT.SPELLCHECK posts <word>e"),
        ("FT.SUGGET", "FT.SUGGET hints <word> FUZZY"),
        (
            "FT.AGGREGATE",
            "FT.AGGREGATE posts * APPLY 'floor(@votes / 100)' AS band \
                          GROUPBY 1 @band REDUCE COUNT_DISTINCT 1 @author REDUCE AVG 1 @votes",
        ),
        ("HSET of an indexed text", "HSET post:<i> body <text:40> ; HSET post:<i> body <text:30>"),
    ],
};

const JSON: Family = Family {
    name: "JSON",
    data: &[
        (1, "JSON.SET log $ []"),
        (2_000, r#"JSON.ARRAPPEND log $ {"id":<i>,"level":<5>,"line":"<text:8>","at":[<floats:2>]}"#),
        (1, "JSON.SET prices $ [<floats:10000>]"),
    ],
    subscriptions: &[],
    cases: &[
        (
            "SET and GET",
            r#"JSON.SET d<i> $ {"id":<i>,"about":"<text:30>","at":[<floats:8>]} ; JSON.GET d<i>"#,
        ),
        ("GET of 2,000 objects", "JSON.GET log"),
        ("filter", "JSON.GET log $[?(@.level==<5>&&@.id>1900)].line"),
        ("ARRINDEX among floats", "JSON.ARRINDEX prices $ <500>.5"),
    ],
};

const TIME_SERIES: Family = Family {
    name: "time series",
    data: &[
        (50_000, "TS.ADD load 1<i>000 <floats:1>"),
        (300, "TS.CREATE cpu:<i> DUPLICATE_POLICY LAST LABELS kind cpu rack r<12>"),
        (15_000, "TS.ADD cpu:<300> <i> <100>"),
    ],
    subscriptions: &[],
    cases: &[
        ("RANGE", "TS.RANGE load 1<9999>000 + COUNT 500"),
        ("RANGE with small buckets", "TS.RANGE load 11000000 19999000 AGGREGATION avg 3000"),
        ("MRANGE GROUPBY", "TS.MRANGE - 15000 AGGREGATION max 1000 FILTER kind=cpu GROUPBY rack REDUCE sum"),
        ("ADD", "TS.ADD cpu:<300> * <100>"),
    ],
};

const SKETCHES: Family = Family {
    name: "sketches",
    data: &[
        (1, "BF.RESERVE bloom 0.01 1000000 ; CF.RESERVE cuckoo 1000000 ; TOPK.RESERVE top 50"),
        (3, "CMS.INITBYDIM counts<i> 10000 4"),
        (3, "TDIGEST.CREATE digest<i> ; TDIGEST.ADD digest<i> <9999>...3000"),
        (500, "CF.INSERT cuckoo ITEMS <9999999>...50"),
    ],
    subscriptions: &[],
    cases: &[
        ("Bloom filter", "BF.MADD bloom <9999999>...50 ; BF.MEXISTS bloom <9999999>...50"),
        ("cuckoo filter", "CF.ADDNX cuckoo <9999999> ; CF.MEXISTS cuckoo <9999999>...50"),
        ("CMS.INCRBY and MERGE", "CMS.INCRBY counts<2> <word> 1 ; CMS.MERGE counts2 2 counts0 counts1"),
        ("TOPK.ADD", "TOPK.ADD top <word>...50"),
        ("TDIGEST.ADD and QUANTILE", "TDIGEST.ADD digest0 <9999> ; TDIGEST.QUANTILE digest0 0.95"),
        ("TDIGEST.MERGE", "TDIGEST.MERGE merged 3 digest0 digest1 digest2 OVERRIDE"),
    ],
};

const GEO: Family = Family {
    name: "geo",
    data: &[(50_000, "GEOADD stops <9>.<9999> 4<9>.<9999> s<i>")],
    subscriptions: &[],
    cases: &[
        ("GEOSEARCH", "GEOSEARCH stops FROMMEMBER s<50000> BYRADIUS 25 km ASC COUNT 20 WITHCOORD"),
        ("GEOADD and GEODIST", "GEOADD stops <9>.<9999> 4<9>.<9999> s<50000> ; GEODIST stops s<i> s<50000>"),
    ],
};

const COUNTING: Family = Family {
    name: "HyperLogLogs and bitmaps",
    data: &[
        (8, "PFADD few<i> <9999999>...300 ; PFADD many<i> <9999999>...9000"),
        (4, "SET flags<i> <bytes:200000>"),
    ],
    subscriptions: &[],
    cases: &[
        ("PFADD and PFCOUNT", "PFADD many<8> <9999999>...10 ; PFCOUNT many<8> many<8>"),
        ("PFMERGE of sparse keys", "DEL union ; PFMERGE union few<8> few<8>"),
        ("PFMERGE of dense keys", "PFMERGE all many<8> many<8>"),
        ("BITOP and BITCOUNT", "BITOP AND both flags<4> flags<4> ; BITCOUNT both"),
        ("BITFIELD", "BITFIELD small INCRBY u8 #<9999> 1 GET u16 #<999>"),
    ],
};

const FIELD_TTLS: Family = Family {
    name: "field TTLs",
    data: &[(20_000, "HSETEX tokens EX 9<999> FIELDS 1 t<i> <word>")],
    subscriptions: &[],
    cases: &[("HEXPIRE and HTTL", "HEXPIRE tokens 9<999> FIELDS 1 t<20000> ; HTTL tokens FIELDS 1 t<20000>")],
};

const LUA: Family = Family {
    name: "Lua",
    data: &[],
    subscriptions: &[],
    cases: &[
        (
            "cjson and cmsgpack",
            r#"EVAL 'return cjson.encode(cmsgpack.unpack(cmsgpack.pack(cjson.decode(ARGV[1]))))'
                                  0 {"about":"<text:20>","at":[<floats:20>]}"#,
        ),
        (
            "strings and calls",
            r#"EVAL 'for word in ARGV[1]:gmatch("%l+") do
                                 redis.call("HINCRBY", KEYS[1], word:upper(), 1) end' 1 words <text:50>"#,
        ),
    ],
};

const PATTERNS: Family = Family {
    name: "patterns and introspection",
    data: &[(200, "ACL SETUSER app on nopass +@all &* ~shop<i>:*"), (1, "AUTH app any")],
    subscriptions: &[(1_000, "PSUBSCRIBE room.<i>.joined.*")],
    cases: &[
        ("MGET with 200 key patterns", "MGET shop<200>:cart...8"),
        ("PUBLISH past 1,000 patterns", "PUBLISH room.<1000>.left.now <word>"),
        ("COMMAND", "COMMAND"),
        ("INFO", "INFO"),
    ],
};
