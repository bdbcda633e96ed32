package ledger

import (
	"fmt"
	"testing"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

func TestDeadWorkerList_KeepsOnlyLatestWorkers(t *testing.T) {
	var dead deadWorkerList
	for i := range 1500 {
		dead.add(placement.WorkerView{Worker: &workers.Worker{Hello: workers.Hello{ID: model.WorkerID(fmt.Sprint(i))}}})
	}
	if len(dead.byName) != 1000 || len(dead.namesInDeathOrder) != 1000 || dead.byName["499"] != nil || dead.byName["500"] == nil {
		t.Errorf("got %d workers, and the names %v", len(dead.byName), dead.namesInDeathOrder)
	}
}
