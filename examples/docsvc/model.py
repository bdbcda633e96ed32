"""The function that the workers load. It turns texts into vectors, which are close for similar meanings."""

import numpy as np
import onnxruntime
from huggingface_hub import hf_hub_download
from tokenizers import Padding, Tokenizer, Truncation

MODEL = "Xenova/all-MiniLM-L6-v2"


class Embed:
    def __init__(self) -> None:
        """Loads the model, once in each process."""
        self.tokenizer = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json")).compile()
        self.session = onnxruntime.InferenceSession(hf_hub_download(MODEL, "onnx/model.onnx"))

    def __call__(self, texts: list[str]) -> list[dict[str, object]]:
        """Returns each text with its vector, which is the mean of its tokens, scaled to length 1."""
        if not all(text.strip() for text in texts):
            raise ValueError("the text is empty")
        encoded = self.tokenizer.encode_batch(texts, padding=Padding(), truncation=Truncation(256))
        ids = np.array([text.ids for text in encoded], np.int64)
        mask = np.array([text.attention_mask for text in encoded], np.int64)
        inputs = {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)}
        sums = self.session.run(None, inputs)[0].sum(axis=1, where=mask[:, :, None] == 1)
        vectors = sums / np.linalg.norm(sums, axis=1, keepdims=True)
        return [{"text": text, "vector": vector} for text, vector in zip(texts, vectors, strict=True)]
