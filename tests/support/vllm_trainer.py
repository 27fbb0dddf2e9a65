"""A vLLM worker extension and a weight transfer backend, which both take new weights from a file."""

from dataclasses import dataclass
from typing import Any

from safetensors.torch import load_file
from vllm.distributed.weight_transfer.base import (
    WeightTransferEngine,
    WeightTransferInitInfo,
    WeightTransferUpdateInfo,
)
from vllm.distributed.weight_transfer.factory import WeightTransferEngineFactory
from vllm.model_executor.model_loader.reload import finish_reload, start_reload


class Trainer:
    """Changes the weights by a method that vLLM does not know, as RL frameworks do."""

    model_runner: Any
    model_config: Any
    device: Any

    def push_weights(self, file: str) -> None:
        model = self.model_runner.get_model()
        start_reload(model)
        model.load_weights(load_file(file).items())
        finish_reload(model, self.model_config, self.device)


@dataclass
class FileUpdate(WeightTransferUpdateInfo):  # type: ignore[misc]
    file: str


class FileTransfer(WeightTransferEngine):  # type: ignore[misc]
    """Stands in for vLLM's own backends, which need a GPU or refuse a server with LoRA."""

    init_info_cls = WeightTransferInitInfo
    update_info_cls = FileUpdate

    def init_transfer_engine(self, init_info: WeightTransferInitInfo) -> None:
        pass

    def start_weight_update(self) -> None:
        start_reload(self.model)

    def receive_weights(self, update_info: FileUpdate) -> None:
        self.model.load_weights(load_file(update_info.file).items())

    def finish_weight_update(self) -> None:
        finish_reload(self.model, self.model_config, self.device)

    def shutdown(self) -> None:
        pass


WeightTransferEngineFactory.register_engine("file", FileTransfer)
