package agent

import (
	"fmt"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/processors/python"
)

func TestFunctionsCacheOwner_IsTooLongForAUser(t *testing.T) {
	if len(functionsCacheOwner) <= 63 {
		t.Errorf("a job of the user %q could write to the functions' cache", functionsCacheOwner)
	}
}

func TestAssignGPUs_LeavesOnlyUnusedGPUsToJobs(t *testing.T) {
	deployments := []python.Deployment{
		{Name: "half", Processes: 3, GPUShare: 500},
		{Name: "none", Processes: 2},
		{Name: "pair", Processes: 1, GPUShare: 2000},
		{Name: "quarter", Processes: 1, GPUShare: 250},
	}
	byFunction, free, err := assignGPUs(deployments, strings.Fields("a b c d e"))
	if got, want := fmt.Sprint(byFunction, free, err), "map[half:[[a] [a] [b]] pair:[[c d]] quarter:[[b]]] [e] <nil>"; got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}

	_, _, err = assignGPUs(deployments, strings.Fields("a b c"))
	if err == nil || !strings.Contains(err.Error(), "--function pair: the functions need more GPUs than the worker's 3") {
		t.Errorf("with too few GPUs: %v", err)
	}
}
