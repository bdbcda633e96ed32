package tpc

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// This file checks plans for a scale that no test can run: TPC-H at 1 TB, on 1,000 slots. The risk is a broadcast, in
// which every batch reads a whole table, because a table that is tiny in a test may not fit in memory at that scale.
// sizeEstimator runs each stage of a plan over two small samples, and extrapolates how the stage's output grows.

// The data and the cluster that TestPlans_BroadcastTablesFitInMemoryAtScale plans for.
const (
	targetScaleFactor = 1000
	clusterSlots      = 1000
	slotMemoryBytes   = 2 << 30
	largeTableBytes   = 32 << 20
)

// sampleScaleFactors are the two small TPC-H scale factors at which the stages actually run.
var sampleScaleFactors = [2]float64{0.01, 0.03}

// tpchTables lists the tables of TPC-H, largest first.
var tpchTables = []string{"lineitem", "orders", "partsupp", "customer", "part", "supplier", "nation", "region"}

// TestPlans_BroadcastTablesFitInMemoryAtScale checks the plans for TPC-H at a large scale. Tables that each batch reads
// in full must fit into a slot's memory. The test doesn't rely on the planner's size estimates: it runs each stage over
// two small samples, and extrapolates the output's size.
func TestPlans_BroadcastTablesFitInMemoryAtScale(t *testing.T) {
	longtest.Skip(t)
	estimator := &sizeEstimator{columnBytesByTable: map[string]map[string]int64{}}
	var queries []string
	for i, scale := range sampleScaleFactors {
		estimator.sampleDBs[i] = openDuckDB(t)
		queries = generateWithExtension(t, estimator.sampleDBs[i], "tpch", fmt.Sprintf("CALL dbgen(sf = %v)", scale))
	}
	for _, name := range tpchTables {
		estimator.extrapolateColumnSizes(t, name, 1, false)
	}

	for i, query := range queries {
		t.Run(fmt.Sprintf("q%02d", i+1), func(t *testing.T) { estimator.checkPlanFitsMemory(t, query, false) })
		if *runAllSuites {
			t.Run(fmt.Sprintf("q%02d-many-files", i+1), func(t *testing.T) { estimator.checkPlanFitsMemory(t, query, true) })
		}
	}
}

// sizeEstimator estimates the sizes of tables and stage outputs at the full scale, by extrapolating from two samples.
type sizeEstimator struct {
	sampleDBs          [2]duckdb.DB
	columnBytesByTable map[string]map[string]int64 // in bytes, by table and column
	stages             []*sqlsplit.Stage           // the stages of the latest plan
}

// checkPlanFitsMemory runs a query's stages on the samples. Like a real job, it plans again whenever a measured output
// turns out to be large.
func (e *sizeEstimator) checkPlanFitsMemory(t *testing.T, query string, manyFiles bool) {
	fleet := sqlsplit.ClusterConfig{
		Slots: clusterSlots, SlotMemoryBytes: slotMemoryBytes, Partitions: 1 << 14, LargeTableBytes: largeTableBytes,
		CanMeasureOutputs: true, TableNamePrefix: "__t",
	}
	plan := e.newPlanFunc(t, query, manyFiles)
	e.stages = plan(fleet)

	for i := 0; i < len(e.stages); i++ {
		stage := e.stages[i]
		if whole := e.runStageOnSamples(t, stage); whole > slotMemoryBytes {
			t.Errorf("each batch of stage %d reads %d MB of undivided tables (%s)", i+1, whole>>20, stage.Reason)
		}

		if stage.OutputToMeasure == nil {
			continue
		}

		// Report the output's size to the planner. A new plan must keep the stages that have already run.
		bytes := e.estimatedBytes(stage.OutputToMeasure, "")
		if fleet.MeasuredOutputBytes = append(fleet.MeasuredOutputBytes, bytes); bytes > largeTableBytes {
			done := e.stages[:i+1]
			if e.stages = plan(fleet); !slices.EqualFunc(done, e.stages[:i+1],
				func(a, b *sqlsplit.Stage) bool { return a.Query == b.Query }) {
				t.Fatalf("the plan after stage %d changes stages that have run", i+1)
			}
		}
	}
}

// newPlanFunc returns a function that plans a query. The query's largest table becomes the job's input. If manyFiles
// is true, the large tables can only be scanned in batches, and never read whole.
func (e *sizeEstimator) newPlanFunc(t *testing.T, query string, manyFiles bool) func(sqlsplit.ClusterConfig) []*sqlsplit.Stage {
	names := slices.DeleteFunc(slices.Clone(tpchTables), func(name string) bool { return !mentionsName(query, name) })
	var tables []*sqlsplit.Relation
	for _, name := range names {
		r := &sqlsplit.Relation{Name: name, Columns: e.tableColumns(t, name), IsColumnar: true}
		r.EstimatedBytes = e.estimatedBytes(r, "")
		r.CanBroadcast = !manyFiles || r.EstimatedBytes < slotMemoryBytes
		tables = append(tables, r)
	}

	query = regexp.MustCompile(`\b`+names[0]+`\b`).ReplaceAllString(query, "input")
	d, err := sqlsplit.Split(t.Context(), e.sampleDBs[0], query, sqlsplit.Input{
		Columns: tables[0].Columns, OtherTables: names[1:], DeferPartials: true,
	})
	if err != nil {
		t.Fatal(err)
	}

	return func(fleet sqlsplit.ClusterConfig) []*sqlsplit.Stage {
		stages, reason, err := d.Distribute(t.Context(), e.sampleDBs[0], tables, fleet)
		if len(stages) == 0 {
			t.Fatal(reason, err)
		}
		return stages
	}
}

// runStageOnSamples runs a stage as one batch over each sample. It returns the size of the tables that each batch reads
// whole.
func (e *sizeEstimator) runStageOnSamples(t *testing.T, stage *sqlsplit.Stage) (broadcastBytes int64) {
	// Define each input of the stage as a CTE over the sample tables.
	var with, shown []string
	for i, read := range append([]sqlsplit.TableRead{stage.Input}, stage.OtherInputs...) {
		name, bytes := read.Name, e.estimatedBytes(read.Relation, stage.Query)
		if i == 0 {
			name = "batch"
		}
		if read.Mode == workpb.ReadMode_READ_MODE_ALL {
			broadcastBytes += bytes
		}
		var items []string
		for _, c := range read.Columns {
			items = append(items, fmt.Sprintf("CAST(%[1]s AS %[2]s) AS %[1]s", duckdb.QuoteName(c.GetName()), c.GetType()))
		}
		parts := e.sampleTableNames(read.Relation)
		with = append(with, fmt.Sprintf("%s AS NOT MATERIALIZED (SELECT %s FROM (FROM main.%s))", name,
			strings.Join(items, ", "), strings.Join(parts, " UNION ALL FROM ")))
		shown = append(shown, fmt.Sprintf("%s(%s) of %s, %d MB", strings.TrimPrefix(read.Mode.String(), "READ_MODE_"),
			read.KeyDescription, parts, bytes>>20))
	}

	t.Logf("%s: %s", e.outputTableName(stage), strings.Join(shown, "; "))
	for _, db := range e.sampleDBs {
		mustExec(t, db, fmt.Sprintf("CREATE OR REPLACE TABLE %s AS WITH %s FROM (%s)", e.outputTableName(stage),
			strings.Join(with, ", "), stage.Query))
	}

	batches := clusterSlots
	if stage.IsOneBatch {
		batches = 1
	}
	e.extrapolateColumnSizes(t, e.outputTableName(stage), batches, strings.Contains(stage.CombineQuery, " LIMIT "))
	return broadcastBytes
}

func (e *sizeEstimator) outputTableName(stage *sqlsplit.Stage) string {
	return fmt.Sprint("stage", slices.Index(e.stages, stage)+1)
}

// sampleTableNames returns the names of the tables in the sample databases that hold a relation's rows.
func (e *sizeEstimator) sampleTableNames(r *sqlsplit.Relation) (tables []string) {
	if len(r.ProducerStages) == 0 {
		return []string{r.Name}
	}
	for _, stage := range r.ProducerStages {
		tables = append(tables, e.outputTableName(stage))
	}
	return tables
}

// estimatedBytes returns the size of a relation. If the relation comes from files and query is not empty, it counts
// only the columns that the query mentions.
func (e *sizeEstimator) estimatedBytes(r *sqlsplit.Relation, query string) (sum int64) {
	for _, table := range e.sampleTableNames(r) {
		for name, bytes := range e.columnBytesByTable[table] {
			if query == "" || len(r.ProducerStages) > 0 || mentionsName(query, name) {
				sum += bytes
			}
		}
	}
	return sum
}

// extrapolateColumnSizes extrapolates the sizes of a table's columns to the full scale. If the table grows from the
// small sample to the large sample and has no LIMIT, its size is taken to be proportional to the scale factor.
// Otherwise each batch is assumed to write as much as the table holds in the large sample.
func (e *sizeEstimator) extrapolateColumnSizes(t *testing.T, table string, batches int, limited bool) {
	// Count 8 bytes for a fixed-size value, and 4 bytes plus the length for a string.
	columns, items := e.tableColumns(t, table), []string{"count(*)"}
	for _, c := range columns {
		item := "8 * count(*)"
		if c.GetType() == "VARCHAR" {
			item = fmt.Sprintf("4 * count(*) + coalesce(sum(strlen(%s)), 0)", duckdb.QuoteName(c.GetName()))
		}
		items = append(items, item)
	}

	small, large := queryAggregates(t, e.sampleDBs[0], table, items[:1]), queryAggregates(t, e.sampleDBs[1], table, items)

	// The large sample has three times the data, so growth by less than half counts as none.
	factor := float64(batches)
	if large[0] > 1.5*small[0] && !limited {
		factor = targetScaleFactor / sampleScaleFactors[1]
	}

	e.columnBytesByTable[table] = map[string]int64{}
	for i, c := range columns {
		e.columnBytesByTable[table][c.GetName()] = int64(large[i+1] * factor)
	}
}

func (e *sizeEstimator) tableColumns(t *testing.T, table string) []*workpb.Column {
	columns, err := e.sampleDBs[0].Describe(t.Context(), "FROM "+table)
	if err != nil {
		t.Fatal(err)
	}
	return columns
}

// queryAggregates returns some aggregates of a table.
func queryAggregates(t *testing.T, db duckdb.DB, table string, items []string) (values []float64) {
	for _, text := range queryColumn(t, db, fmt.Sprintf("SELECT CAST(unnest([%s]) AS VARCHAR) FROM %s", strings.Join(items, ", "), table)) {
		value, err := strconv.ParseFloat(text, 64)
		if err != nil {
			t.Fatal(err)
		}
		values = append(values, value)
	}
	return values
}
