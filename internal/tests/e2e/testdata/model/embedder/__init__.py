"""Embeds texts with the model that the package's configuration file names."""
import json
import pathlib

import numpy as np
import onnxruntime
from huggingface_hub import hf_hub_download
from tokenizers import Tokenizer, Truncation

CONFIG = json.loads(pathlib.Path(__file__).with_name("config.json").read_text())


class Embed:
    def __init__(self):
        self.tokenizer = Tokenizer.from_file(hf_hub_download(CONFIG["model"], "tokenizer.json")).compile()
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        self.session = onnxruntime.InferenceSession(hf_hub_download(CONFIG["model"], CONFIG["weights"]), options)

    def __call__(self, text):
        [encoded] = self.tokenizer.encode_batch([text], truncation=Truncation(CONFIG["max_tokens"]))
        ids, mask = np.array([encoded.ids], np.int64), np.array([encoded.attention_mask], np.int64)
        tokens = self.session.run(None, {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)})[0]
        return tokens[mask == 1].mean(axis=0).tolist()
