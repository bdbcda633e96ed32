//go:build cgo

package planner

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processors/function"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// TestShape_ReusedPlanEqualsFreshPlan generates jobs, and compares the plan of each with that of the first job of its
// shape. It also plans each job from its real text, to notice if the planner comes to need something that
// jobspec.ShapeTemplate withholds.
func TestShape_ReusedPlanEqualsFreshPlan(t *testing.T) {
	root := t.TempDir()
	roots, err := dataroots.Open([]string{root})
	if err != nil {
		t.Fatal(err)
	}
	defer roots.Close()
	deps := Deps{GoFunctions: newShapeTestFunctions(t), DataRoots: roots, ClusterSlots: 4, Threads: 1}

	random := rand.New(rand.NewPCG(1, 2))
	plansByShape := map[jobspec.Shape]*workpb.Plan{}
	reusesByFormat := map[pb.Format]int{}
	for i := range 1_500 {
		spec := drawInlineJob(t, random, root)
		shape := jobspec.ComputeShape(&pb.SubmitJobRequest{Spec: spec}, nil)
		if shape == "" {
			if spec.Source.Format == pb.Format_FORMAT_LINES {
				t.Fatalf("a job whose records are declared as lines has no shape: %.500v", spec)
			}
			continue
		}

		job := &workpb.JobContext{Job: uint64(i), JobId: fmt.Sprint("job-", i), Spec: spec}
		fresh, err := Plan(t.Context(), job, deps)
		if err != nil {
			t.Fatalf("%.500v: %v", spec, err)
		}
		if earlier := plansByShape[shape]; earlier == nil {
			plansByShape[shape] = fresh
		} else if reusesByFormat[fresh.Format]++; !proto.Equal(earlier, fresh) {
			t.Fatalf("%.500v\nwould reuse the plan\n%v\nbut its own is\n%v", spec, earlier, fresh)
		}

		// Only the search for paths in the records is given up.
		fromText, err := newPlanner(job, deps).planWithRetries(t.Context())
		if err != nil {
			t.Fatalf("%.500v can't be planned from its text: %v", spec, err)
		}
		fromText.DataFolders = nil
		if !proto.Equal(fromText, fresh) {
			t.Fatalf("%.500v\nhas the plan\n%v\nbut its text gives\n%v", spec, fresh, fromText)
		}
	}

	if reusesByFormat[pb.Format_FORMAT_LINES] < 300 || reusesByFormat[pb.Format_FORMAT_JSON] < 50 {
		t.Errorf("too few plans were compared: %v", reusesByFormat)
	}
}

func newShapeTestFunctions(t *testing.T) *function.Registry {
	type order struct {
		ID   int64   `json:"id"`
		Cost float64 `json:"cost"`
		Data []byte  `json:"data"`
	}
	r, err := function.NewRegistry(
		function.Map("text", func(context.Context, string, func(string)) error { return nil }),
		function.Map("bytes", func(context.Context, []byte, func(order)) error { return nil }),
		function.Map("typed", func(context.Context, order, func(order)) error { return nil }),
		function.Keyed("keyed", func(context.Context, string, func(string, int64)) error { return nil }, func(a, b int64) int64 { return a + b }),
	)
	if err != nil {
		t.Fatal(err)
	}
	return r
}

// drawInlineJob returns a valid job that passes inline records to one function.
func drawInlineJob(t *testing.T, random *rand.Rand, root string) *pb.JobSpec {
	pick := func(options ...string) string { return options[random.IntN(len(options))] }
	stage := pick("{function: text}", "{function: bytes}", "{function: typed}", "{function: typed, cpus: 2}", "{function: keyed}",
		`{python: "<generated>:f", python_options: {module: "f = len"}}`,
		`{python: "<generated>:f", python_options: {module: "f = len", batches: true}}`)
	text := fmt.Sprintf("name: %s\nsource: {records: [a]%s}\nstages: [%s]\n%s",
		pick("a", "b"), pick("", ", format: lines", ", format: lines", ", format: json"), stage,
		pick("", "", "batch: {records: 2}", "batch: {bytes: 10}", "sink: {format: json}", "retries: 0"))
	spec, err := jobspec.ParseJob([]byte(text), "job.yaml")
	if err != nil {
		t.Fatal(err)
	}

	objects := []string{
		"{}", `{"id": 1}`, `{"id": "007", "cost": 1.10}`, `{"cost": "1.2.3", "day": "01/02/2026"}`, ` {"data": "AA=="}` + "\r",
		`{"id": 1, "id": [2]}`, `{"path": "` + root + `/a"}`, `{"long": "` + strings.Repeat("x", 5_000) + `"}`,
		strings.Repeat(`{"a":`, 600) + "1" + strings.Repeat("}", 600), "", " \t",
	}
	pieces := append([]string{
		"word", "a,b", "1", "\t", "\r", "\x00", "\ufeff", "\u2028", "é", `"`, "{", "}", "[", "]", "#", "PAR1", "\x1f", " " + root + "/b ",
	}, objects[:4]...)
	hasOnlyObjects := random.IntN(2) == 0
	spec.Source.Records = make([]string, 1+random.IntN(3))
	for i := range spec.Source.Records {
		if hasOnlyObjects {
			spec.Source.Records[i] = pick(objects...)
			continue
		}
		for range random.IntN(4) {
			spec.Source.Records[i] += pick(pieces...)
		}
	}
	return spec
}
