"""Turns text files into vectors. Texts with a similar meaning get similar vectors."""
import millrace
import numpy as np
import onnxruntime
from huggingface_hub import hf_hub_download
from tokenizers import Padding, Tokenizer, Truncation


class Embed:
    def __init__(self, model="Xenova/all-MiniLM-L6-v2"):
        """Loads the model, once in each process."""
        self.tokenizer = Tokenizer.from_file(hf_hub_download(model, "tokenizer.json")).compile()
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = millrace.cpus()  # the other cores have their own processes
        self.session = onnxruntime.InferenceSession(hf_hub_download(model, "onnx/model.onnx"), options)

    def __call__(self, files):
        texts = [content.decode() for content in files["content"].to_pylist()]
        return {"path": files["path"], "vector": self.vectors(texts)}

    def vectors(self, texts):
        """Returns a float32 array with a row for each text: the mean of its tokens, scaled to length 1."""
        encoded = self.tokenizer.encode_batch(texts, padding=Padding(), truncation=Truncation(256))
        ids = np.array([text.ids for text in encoded], np.int64)
        mask = np.array([text.attention_mask for text in encoded], np.int64)
        tokens = self.session.run(None, {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)})[0]
        sums = tokens.sum(axis=1, where=mask[:, :, None] == 1)
        return sums / np.linalg.norm(sums, axis=1, keepdims=True)
