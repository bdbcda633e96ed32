package tpc

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/apache/arrow-go/v18/arrow/ipc"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/worker/agent"
)

// This file runs each query of a suite as a job, and compares the result with DuckDB's. A planner that ran every query
// in a single batch would pass that comparison, so the test also inspects the plans, and requires that nearly all
// queries split their largest table into batches.

var runAllSuites = flag.Bool("all", false, "run every suite in 1, 2, 3 and 7 partitions")

var forceAllStrategies = flag.Bool("every-way", false, "also run each query with every strategy that the planner considers valid")

// defaultPartitions is the number of partitions without -all. Only plans with this number of partitions count toward
// the test's statistics.
const defaultPartitions = 3

// forcedPartitionCounts are the partition counts that testEachStrategy cycles through. They are small, because every
// batch adds about the same cost.
var forcedPartitionCounts = []int{3, 2, 7, 2, 3}

// jobTimeout ends a job that hangs. The slowest job takes a few seconds.
const jobTimeout = 2 * time.Minute

func TestQueries_MatchDuckDB(t *testing.T) {
	longtest.Skip(t)
	chosen, partitions := querySuites[:1], []int{defaultPartitions}
	if *runAllSuites {
		chosen, partitions = querySuites, []int{1, 2, defaultPartitions, 7}
	}
	for _, s := range chosen {
		t.Run(s.name, func(t *testing.T) { s.testAllQueries(t, partitions) })
	}
}

// suiteRun is one run of a suite.
type suiteRun struct {
	querySuite
	db                  duckdb.DB
	client              *api.Client
	filePatternsByTable map[string]string // the file pattern of each table

	lock                                sync.Mutex // guards the counts
	plannedQueries, forcedStrategyCount int
	chainedJoinQueries                  int // the number of queries in which one join's result is exchanged for another join
	// queriesWithUnsplitLargest lists the queries that read their largest table without splitting it into batches, and
	// queriesWithUnsplitLarge those that read any large table that way.
	queriesWithUnsplitLargest, queriesWithUnsplitLarge []int
}

func (s querySuite) testAllQueries(t *testing.T, partitions []int) {
	r := &suiteRun{querySuite: s, db: openDuckDB(t)}
	queries := s.generateTablesAndQueries(t, r.db)
	if len(queries) != s.queryCount {
		t.Fatalf("%d queries, want %d", len(queries), s.queryCount)
	}

	r.filePatternsByTable, r.client = s.exportTables(t, r.db), startCluster(t, 2, nil)
	t.Cleanup(func() { r.checkPlanStatistics(t) }) // use Cleanup, so that the summary follows the parallel subtests
	for i, query := range queries {
		t.Run(fmt.Sprintf("q%02d", i+1), func(t *testing.T) {
			r.testQuery(t, i+1, strings.TrimRight(query, "; \n"), partitions)
		})
	}
}

// checkPlanStatistics logs how the queries were planned. It enforces the minimums only if -run has selected all
// queries.
func (r *suiteRun) checkPlanStatistics(t *testing.T) {
	split := r.plannedQueries - len(r.queriesWithUnsplitLargest)
	t.Logf("%d of %d queries split their largest table; the others: %v", split, r.plannedQueries, r.queriesWithUnsplitLargest)
	t.Logf("%d of %d queries split all their large tables; the others: %v", r.plannedQueries-len(r.queriesWithUnsplitLarge),
		r.plannedQueries, r.queriesWithUnsplitLarge)
	t.Logf("%d queries join on several keys in turn", r.chainedJoinQueries)

	if r.plannedQueries == r.queryCount && len(r.largeTables) > 1 && r.chainedJoinQueries == 0 {
		t.Error("some queries must join on several keys in turn")
	}
	t.Logf("%d ways were forced", r.forcedStrategyCount)
	if r.plannedQueries == r.queryCount && split < r.minSplitQueries {
		t.Errorf("at least %d queries must split their largest table", r.minSplitQueries)
	}
}

// testQuery runs a query once for each number of partitions, and checks its columns and rows.
func (r *suiteRun) testQuery(t *testing.T, number int, query string, partitions []int) {
	want, err := computeExpectedResult(t.Context(), r.db, query)
	if err != nil {
		t.Fatal(err)
	}
	if want.isEmpty() {
		t.Error("the answer is empty, so it proves nothing: change the query's constants")
	}

	// Run in parallel only from here on, because r.db serves one query at a time.
	t.Parallel()
	for _, n := range partitions {
		t.Run(fmt.Sprint(n), func(t *testing.T) {
			got, err := r.runQuery(t.Context(), r.client, query, n)
			if err != nil {
				t.Fatal(err)
			}
			if !slices.Equal(got.columns, want.columns) {
				t.Errorf("the columns are %q, want %q", got.columns, want.columns)
			}
			if err := want.checkRows(got.rows); err != nil {
				t.Error(err)
			}
			if n == defaultPartitions {
				r.recordPlanStatistics(number, query, got.plan)
			}
		})
	}
	if *forceAllStrategies {
		r.testEachStrategy(t, query, want)
	}
}

// testEachStrategy reruns a query until each of its SELECTs has been run with each of its valid strategies.
func (r *suiteRun) testEachStrategy(t *testing.T, query string, want *expectedResult) {
	force, jobs := new(sqlsplit.StrategyEnumerator), 0
	// Use one slot, because each further slot would load the small tables again.
	client := startCluster(t, 1, force)
	for ; jobs == 0 || force.Next(); jobs++ {
		got, err := r.runQuery(t.Context(), client, query, forcedPartitionCounts[jobs%len(forcedPartitionCounts)])
		if err == nil {
			err = want.checkRows(got.rows)
		}
		if err != nil {
			t.Errorf("forced plan %d: %v", jobs, err)
		}
	}
	ran, left := force.StrategyCounts()
	t.Logf("%d ways in %d jobs; %d are left", ran, jobs, left)
	r.lock.Lock()
	defer r.lock.Unlock()
	r.forcedStrategyCount += ran
}

// recordPlanStatistics records the large tables of a query that no stage splits into batches.
func (r *suiteRun) recordPlanStatistics(number int, query string, plan *workpb.Plan) {
	large := slices.DeleteFunc(slices.Clone(r.largeTables), func(table string) bool { return !mentionsName(query, table) })
	isUnsplit := func(table string) bool {
		return !slices.ContainsFunc(plan.GetStages(), func(s *workpb.StagePlan) bool {
			scanned := cmp.Or(s.GetScan().GetTable(), plan.GetTable())
			return s.GetInput() == workpb.StageInput_STAGE_INPUT_SOURCE && scanned.GetName() == table &&
				s.GetCut().GetRule() != workpb.CutRule_CUT_RULE_ONE
		})
	}

	r.lock.Lock()
	defer r.lock.Unlock()
	r.plannedQueries++
	if hasChainedShuffleJoins(plan.GetStages()) {
		r.chainedJoinQueries++
	}
	if len(large) > 0 && isUnsplit(large[0]) {
		r.queriesWithUnsplitLargest = append(r.queriesWithUnsplitLargest, number)
	}
	if slices.ContainsFunc(large, isUnsplit) {
		r.queriesWithUnsplitLarge = append(r.queriesWithUnsplitLarge, number)
	}
}

// hasChainedShuffleJoins reports whether a plan has a hash-partitioned join that reads the output of another such join.
func hasChainedShuffleJoins(stages []*workpb.StagePlan) bool {
	joined := func(s *workpb.StagePlan) []*workpb.StageRead {
		reads := slices.DeleteFunc(slices.Clone(s.GetReads()), func(r *workpb.StageRead) bool {
			return r.GetMode() != workpb.ReadMode_READ_MODE_HASH
		})
		if len(reads) < 2 {
			return nil
		}
		return reads
	}
	return slices.ContainsFunc(stages, func(s *workpb.StagePlan) bool {
		return slices.ContainsFunc(joined(s), func(r *workpb.StageRead) bool { return joined(stages[r.GetStages()[0]-1]) != nil })
	})
}

// jobResult is the result of a job, and its final plan.
type jobResult struct {
	columns        []string // names and types
	rows           []row
	batchRowCounts []int // the number of rows in each batch
	plan           *workpb.Plan
}

// runQuery runs a query as a job. Each scan has one batch more than there are partitions. The functions in meanwhile
// are called once the job has been submitted, for example to kill a worker.
func (r *suiteRun) runQuery(
	ctx context.Context, client *api.Client, query string, partitions int, meanwhile ...func(ctx context.Context, id string),
) (*jobResult, error) {
	ctx, cancel := context.WithTimeout(ctx, jobTimeout)
	defer cancel()

	tables := maps.Clone(r.filePatternsByTable)
	maps.DeleteFunc(tables, func(name, _ string) bool { return !mentionsName(query, name) })
	file, err := json.Marshal(map[string]any{
		"tables": tables, "stages": []any{map[string]any{"sql": query}}, "sink": map[string]any{"format": "arrow"},
		"batch": map[string]any{"partitions": partitions, "batches": partitions + 1}, "retries": 0,
	})
	if err != nil {
		return nil, err
	}

	spec, err := jobspec.ParseJob(file, "job.json")
	if err != nil {
		return nil, err
	}

	job, err := client.Submit(ctx, spec, "")
	if err != nil {
		return nil, err
	}
	id := job.GetId()
	for _, do := range meanwhile {
		do(ctx, id)
	}

	for job, err = range client.Watch(ctx, id) {
		if err != nil {
			_, failed := client.Cancel(context.WithoutCancel(ctx), id, "the test gave up")
			return nil, errors.Join(err, failed)
		}
	}
	if job.GetState() != pb.JobState_JOB_STATE_DONE {
		return nil, fmt.Errorf("the job failed: %s", job.GetFailure().GetMessage())
	}

	got, err := readJobResult(ctx, client, id)
	if err != nil {
		return nil, err
	}
	explained, err := rpc.ExplainJob(ctx, client, id)
	got.plan = explained.GetPlan()
	return got, err
}

// readJobResult reads a job's Arrow result, and counts the rows of each batch of the last stage. The resume tokens show
// where each batch's output ends in the stream.
func readJobResult(ctx context.Context, client *api.Client, id string) (*jobResult, error) {
	stream, err := pb.NewJobServiceClient(client.Conn()).ReadResult(ctx, &pb.ReadResultRequest{Id: id})
	if err != nil {
		return nil, err
	}

	got, file := &jobResult{}, &bytes.Buffer{}
	var ends []int // where each batch's output ends in the file
	for {
		chunk, err := stream.Recv()
		if err == io.EOF {
			break
		}
		var at workpb.ResumeToken
		if err = errors.Join(err, proto.Unmarshal(chunk.GetResumeToken(), &at)); err != nil {
			return nil, err
		}
		for _, c := range chunk.GetHeader().GetColumns() {
			got.columns = append(got.columns, c.GetName()+" "+c.GetType())
		}
		if file.Write(chunk.GetData()); int(at.OutputsRead) > len(ends) {
			ends = append(ends, file.Len())
		}
	}

	size := file.Len()
	batches, err := ipc.NewReader(file)
	if err != nil {
		return nil, err
	}
	defer batches.Release()
	for got.batchRowCounts = make([]int, len(ends)); batches.Next(); {
		// The reader consumes the buffer, so size-file.Len() is the offset at which this record batch ends.
		output, _ := slices.BinarySearch(ends, size-file.Len())
		got.batchRowCounts[output] += int(batches.RecordBatch().NumRows())
		got.rows = append(got.rows, arrowToRows(batches.RecordBatch())...)
	}
	return got, batches.Err()
}

func openDuckDB(t *testing.T) duckdb.DB {
	if !drivers.DuckDB.IsLinked() {
		t.Skip("this build has no SQL")
	}
	db, err := duckdb.OpenUnrestricted()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	return db
}

func startCluster(t *testing.T, slots int, force *sqlsplit.StrategyEnumerator) *api.Client {
	cluster, err := embedded.Start(embedded.Config{
		Slots: slots, MemoryBytes: int64(slots) << 29, TempDir: t.TempDir(), Logger: slog.New(slog.DiscardHandler), PrewarmSQL: true,
		AdjustWorkerConfig: func(c *agent.Config) { c.PlannerOverrides = force },
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := cluster.Close(); err != nil {
			t.Error(err)
		}
	})
	return cluster.Client
}
