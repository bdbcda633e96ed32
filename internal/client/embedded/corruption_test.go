package embedded

import (
	"bytes"
	"context"
	"io"
	"log/slog"
	"maps"
	"os/exec"
	"path"
	"slices"
	"strings"
	"sync"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// corruptingStore is a store that corrupts the outputs of one stage. It changes one byte in the middle of each output.
type corruptingStore struct {
	store.Store
	corruptedStageFolder string // the stage's folder; empty to change nothing

	mu               sync.Mutex
	seenStageFolders map[string]bool // the folders of all stages that have stored an output
}

func (s *corruptingStore) Create(ctx context.Context, name string, content io.Reader) error {
	data, err := io.ReadAll(content)
	if err != nil {
		return err
	}
	if strings.HasPrefix(name, jobdata.BatchOutputPrefix(1)) {
		s.mu.Lock()
		s.seenStageFolders[path.Dir(name)] = true
		s.mu.Unlock()
	}
	if path.Dir(name) == s.corruptedStageFolder {
		data[len(data)/2] ^= 1
	}
	return s.Store.Create(ctx, name, bytes.NewReader(data))
}

// runJob runs a job on a new cluster, and returns the job's final status. The word FOLDER in the job file is replaced
// by the path of a new folder.
func (s *corruptingStore) runJob(t *testing.T, file string) (job *pb.Job) {
	s.Store, s.seenStageFolders = store.NewMemory(), map[string]bool{}
	functions, err := function.NewRegistry()
	if err != nil {
		t.Fatal(err)
	}
	spec, err := jobspec.ParseJob([]byte(strings.ReplaceAll(file, "FOLDER", t.TempDir())), "job.yaml")
	if err != nil {
		t.Fatal(err)
	}
	cluster, err := Start(Config{
		Slots: 2, MemoryBytes: minDefaultMemoryBytes, TempDir: t.TempDir(), Functions: functions, Store: s, HasDurableLog: true, Logger: slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	defer cluster.Close()
	if err = cluster.WaitUntilReady(t.Context()); err == nil {
		job, err = cluster.Client.Submit(t.Context(), spec, "")
	}
	if err != nil {
		t.Fatal(err)
	}
	for job, err = range cluster.Client.Watch(t.Context(), job.GetId()) {
		if err != nil {
			t.Fatal(err)
		}
	}
	return job
}

// Each job reads stored outputs with code that could mistake a read error for the end of the input, or for a bad
// record. The jobs' results are too small to be stored, so every damaged output is one that a later stage reads.
func TestCorruptedOutput_FailsEveryKindOfReader(t *testing.T) {
	longtest.Skip(t)
	if !drivers.DuckDB.IsLinked() {
		t.Skip("this build has no SQL")
	}
	const numbers = "source: {range: {to: 60000}}\nlimits: {max_bad: 1000}\n"
	for name, file := range map[string]string{
		"a program's exit status is accepted": `stages: [{command: cat}, {command: "wc -l; exit 1", exchange: collect, command_options: {shell: true, ok_exit: [1]}}]`,
		"sorted lines":                        `stages: [{command: cat}, {command: wc -l, exchange: sort}]`,
		"a query over text":                   `stages: [{command: cat}, {sql: "SELECT count(*) FROM input", exchange: collect}]`,
		"a limit":                             `stages: [{sql: "SELECT count(*) FROM (SELECT line FROM input GROUP BY line LIMIT 59999)"}]`,
		"a side table":                        `stages: [{name: side, command: cat}, {reads: input, sql: "SELECT count(*) FROM batch WHERE line IN (SELECT line FROM side)"}]`,
		"Python":                              `stages: [{command: cat}, {python: "f.py:f", exchange: collect, python_options: {module: "def f(line): pass"}}]`,
		"a commit list": `stages: [{sql: "SELECT repeat('x', 200) || line::INT % 400 AS k, line FROM input WHERE line::INT < 400"}]
sink: {format: csv, files: {folder: FOLDER/out, partition_by: [k]}}`,
	} {
		t.Run(name, func(t *testing.T) {
			if name == "Python" && exec.Command("python3", "-c", "import pyarrow").Run() != nil {
				t.Skip("SKIPPED: there is no python3 with pyarrow")
			}
			if strings.Contains(file, "sql:") || strings.Contains(file, "sort") {
				file += "\nbatch: {batches: 1, partitions: 2}"
			} else {
				file += "\nbatch: {batches: 1}"
			}
			intact := &corruptingStore{}
			if job := intact.runJob(t, numbers+file); job.GetState() != pb.JobState_JOB_STATE_DONE || len(intact.seenStageFolders) == 0 {
				t.Fatalf("without damage, %d stages stored outputs, and the job ended as %v", len(intact.seenStageFolders), job)
			}
			for _, stage := range slices.Sorted(maps.Keys(intact.seenStageFolders)) {
				job := (&corruptingStore{corruptedStageFolder: stage}).runJob(t, numbers+file)
				named := strings.Contains(job.GetFailure().GetMessage(), "the object "+stage+"/")
				if job.GetState() != pb.JobState_JOB_STATE_FAILED || !named {
					t.Errorf("%s is damaged, and the job ended as %v: %v", stage, job.GetState(), job.GetFailure())
				}
			}
		})
	}
}
