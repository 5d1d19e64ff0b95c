"""Writes the datasets of the search benchmark to the given directory, unless they are already there.

synsets.tsv  WordNet's synonym sets, one per line, with the fields of `Synset`
vectors.f32  embeddings of their definitions, as unit vectors of little-endian 32-bit floats
queries.f32  more embeddings, none of which is among the vectors
"""

import random
import sys
from dataclasses import astuple, dataclass
from pathlib import Path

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


def embed(count):
    """Embeds `count` random definitions that still differ after truncation."""
    # Only this function needs these packages, so a cached dataset can be used without them.
    import numpy as np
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


def main(directory):
    directory.mkdir(parents=True, exist_ok=True)
    if not (directory / "synsets.tsv").exists():
        lines = ("\t".join(map(str, astuple(synset))) + "\n" for synset in read_synsets())
        (directory / "synsets.tsv").write_text("".join(lines))
    if not (directory / "queries.f32").exists():
        print(f"Computing {VECTORS + QUERIES} embeddings, which takes minutes", flush=True)
        rows = embed(VECTORS + QUERIES).astype("<f4")
        rows[:VECTORS].tofile(directory / "vectors.f32")
        rows[VECTORS:].tofile(directory / "queries.f32")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
