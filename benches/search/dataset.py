"""The datasets of the search benchmark: WordNet's synonym sets, and embeddings of their definitions."""

import random
from dataclasses import dataclass
from pathlib import Path

import numpy as np

# Debian's package `wordnet-base` installs the database here.
WORDNET = Path("/usr/share/wordnet")
MODEL = "Xenova/all-MiniLM-L6-v2"
DIMENSIONS = 384
VECTORS = 50_000
QUERIES = 500
# Most definitions are shorter than this. The limit bounds the time that embedding takes.
MAX_TOKENS = 24
BATCH = 64


@dataclass(frozen=True)
class Synset:
    """A set of synonyms. The gloss is a definition, optionally followed by examples."""

    words: str
    gloss: str
    part_of_speech: str
    file_number: int


@dataclass(frozen=True)
class Embeddings:
    """Unit vectors of 32-bit floats, one per row. No query is among the vectors."""

    vectors: np.ndarray
    queries: np.ndarray


def read_synsets():
    """Returns all 117,659 synonym sets. The manual page wndb(5) describes the format."""
    synsets = []
    for name in ("noun", "verb", "adj", "adv"):
        for line in (WORDNET / f"data.{name}").read_text().splitlines():
            if line.startswith(" "):
                continue
            head, _, gloss = line.partition(" | ")
            fields = head.split()
            words = fields[4 : 4 + 2 * int(fields[3], 16) : 2]
            synsets.append(Synset(" ".join(words).replace("_", " "), gloss.strip(), name, int(fields[1])))
    return synsets


def load_embeddings(cache):
    """Reads the embeddings from the directory `cache`. The first call computes them, which takes minutes."""
    path = cache / f"wordnet-{VECTORS}.npy"
    if not path.exists():
        print(f"Computing {VECTORS + QUERIES} embeddings", flush=True)
        np.save(path, embed(VECTORS + QUERIES))
    rows = np.load(path)
    return Embeddings(vectors=rows[:VECTORS], queries=rows[VECTORS:])


def embed(count):
    """Embeds `count` random definitions that still differ after truncation."""
    # Only this function needs these packages, so a cached dataset can be used without them.
    import onnxruntime
    from huggingface_hub import hf_hub_download
    from tokenizers import Tokenizer, Truncation

    tokenizer = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json"))
    tokenizer.padding = None
    tokenizer.truncation = Truncation(max_length=MAX_TOKENS)
    encode = tokenizer.compile().encode
    definitions = sorted({synset.gloss.split(";")[0] for synset in read_synsets()})
    random.Random(1).shuffle(definitions)
    texts = list(dict.fromkeys(tuple(encode(text).ids) for text in definitions))[:count]

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(hf_hub_download(MODEL, "onnx/model_quantized.onnx"), options)
    rows = np.empty((count, DIMENSIONS), dtype=np.float32)
    # A batch holds texts of one length, so it needs no padding.
    for length in {len(text) for text in texts}:
        positions = [position for position, text in enumerate(texts) if len(text) == length]
        for start in range(0, len(positions), BATCH):
            batch = positions[start : start + BATCH]
            ids = np.array([texts[position] for position in batch], dtype=np.int64)
            inputs = {
                "input_ids": ids,
                "attention_mask": np.ones_like(ids),
                "token_type_ids": np.zeros_like(ids),
            }
            rows[batch] = session.run(None, inputs)[0].mean(axis=1)
    return rows / np.linalg.norm(rows, axis=1, keepdims=True)
