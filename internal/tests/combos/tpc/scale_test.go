package tpc

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// The data and the cluster that TestPlansAtScale plans for.
const (
	fullScale  = 1000
	fleetSlots = 1000
	slotBytes  = 2 << 30
	largeBytes = 32 << 20
)

// sampleScales are the two small TPC-H scale factors at which the stages actually run.
var sampleScales = [2]float64{0.01, 0.03}

// tablesOfTPCH lists the tables of TPC-H, largest first.
var tablesOfTPCH = []string{"lineitem", "orders", "partsupp", "customer", "part", "supplier", "nation", "region"}

// TestPlansAtScale checks the plans for TPC-H at a large scale. Tables that each batch reads in full must fit into
// a slot's memory. The test doesn't rely on the planner's size estimates: it runs each stage over two small
// samples, and extrapolates the output's size.
func TestPlansAtScale(t *testing.T) {
	longtest.Skip(t)
	m := &model{sizes: map[string]map[string]int64{}}
	var queries []string
	for i, scale := range sampleScales {
		m.samples[i] = openDuckDB(t)
		queries = fromExtension(t, m.samples[i], "tpch", fmt.Sprintf("CALL dbgen(sf = %v)", scale))
	}
	for _, name := range tablesOfTPCH {
		m.measure(t, name, 1, false)
	}
	for i, query := range queries {
		t.Run(fmt.Sprintf("q%02d", i+1), func(t *testing.T) { m.check(t, query, false) })
		if *all {
			t.Run(fmt.Sprintf("q%02d-many-files", i+1), func(t *testing.T) { m.check(t, query, true) })
		}
	}
}

// model estimates the sizes of tables and stage outputs at the full scale, by extrapolating from two samples.
type model struct {
	samples [2]*duckdb.DB
	sizes   map[string]map[string]int64 // in bytes, by table and column
	stages  []*derive.Stage             // the stages of the latest plan
}

// check runs a query's stages on the samples. Like a real job, it plans again whenever a measured output turns out
// to be large.
func (m *model) check(t *testing.T, query string, manyFiles bool) {
	fleet := derive.Fleet{Slots: fleetSlots, MemoryBytes: slotBytes, Partitions: 1 << 14, Large: largeBytes, Measures: true, Prefix: "__t"}
	plan := m.planner(t, query, manyFiles)
	m.stages = plan(fleet)
	for i := 0; i < len(m.stages); i++ {
		stage := m.stages[i]
		if whole := m.run(t, stage); whole > slotBytes {
			t.Errorf("each batch of stage %d reads %d MB of undivided tables (%s)", i+1, whole>>20, stage.Reason)
		}
		if stage.Measure == nil {
			continue
		}
		bytes := m.bytes(stage.Measure, "")
		if fleet.Measured = append(fleet.Measured, bytes); bytes > largeBytes {
			done := m.stages[:i+1]
			if m.stages = plan(fleet); !slices.EqualFunc(done, m.stages[:i+1], func(a, b *derive.Stage) bool { return a.Query == b.Query }) {
				t.Fatalf("the plan after stage %d changes stages that have run", i+1)
			}
		}
	}
}

// planner returns a function that plans a query. The query's largest table becomes the job's input. If manyFiles
// is true, the large tables can only be scanned in batches, and never read whole.
func (m *model) planner(t *testing.T, query string, manyFiles bool) func(derive.Fleet) []*derive.Stage {
	names := slices.DeleteFunc(slices.Clone(tablesOfTPCH), func(name string) bool { return !mentions(query, name) })
	var tables []*derive.Relation
	for _, name := range names {
		r := &derive.Relation{Name: name, Columns: m.columns(t, name), Columnar: true}
		r.Bytes = m.bytes(r, "")
		r.Whole = !manyFiles || r.Bytes < slotBytes
		tables = append(tables, r)
	}
	query = regexp.MustCompile(`\b`+names[0]+`\b`).ReplaceAllString(query, "input")
	d, err := derive.Derive(t.Context(), m.samples[0], query, derive.Table{Columns: tables[0].Columns, Others: names[1:], NoPartials: true})
	if err != nil {
		t.Fatal(err)
	}
	return func(fleet derive.Fleet) []*derive.Stage {
		stages, reason, err := d.Spread(t.Context(), m.samples[0], tables, fleet)
		if len(stages) == 0 {
			t.Fatal(reason, err)
		}
		return stages
	}
}

// run runs a stage as one batch over each sample. It returns the size of the tables that each batch reads whole.
func (m *model) run(t *testing.T, stage *derive.Stage) (whole int64) {
	var with, shown []string
	for i, read := range append([]derive.Read{stage.Input}, stage.Tables...) {
		name, bytes := read.Name, m.bytes(read.Relation, stage.Query)
		if i == 0 {
			name = "batch"
		}
		if read.Mode == workpb.ReadMode_READ_MODE_ALL {
			whole += bytes
		}
		var items []string
		for _, c := range read.Columns {
			items = append(items, fmt.Sprintf("CAST(%[1]s AS %[2]s) AS %[1]s", duckdb.QuoteName(c.GetName()), c.GetType()))
		}
		parts := m.parts(read.Relation)
		with = append(with, fmt.Sprintf("%s AS NOT MATERIALIZED (SELECT %s FROM (FROM main.%s))", name, strings.Join(items, ", "), strings.Join(parts, " UNION ALL FROM ")))
		shown = append(shown, fmt.Sprintf("%s(%s) of %s, %d MB", strings.TrimPrefix(read.Mode.String(), "READ_MODE_"), read.Key, parts, bytes>>20))
	}
	t.Logf("%s: %s", m.output(stage), strings.Join(shown, "; "))
	for _, db := range m.samples {
		execute(t, db, fmt.Sprintf("CREATE OR REPLACE TABLE %s AS WITH %s FROM (%s)", m.output(stage), strings.Join(with, ", "), stage.Query))
	}
	batches := fleetSlots
	if stage.One {
		batches = 1
	}
	m.measure(t, m.output(stage), batches, strings.Contains(stage.Combine, " LIMIT "))
	return whole
}

func (m *model) output(stage *derive.Stage) string {
	return fmt.Sprint("stage", slices.Index(m.stages, stage)+1)
}

// parts returns the names of the tables in the sample databases that hold a relation's rows.
func (m *model) parts(r *derive.Relation) (tables []string) {
	if len(r.Stages) == 0 {
		return []string{r.Name}
	}
	for _, stage := range r.Stages {
		tables = append(tables, m.output(stage))
	}
	return tables
}

// bytes returns the size of a relation. If the relation comes from files and query is not empty, it counts only
// the columns that the query mentions.
func (m *model) bytes(r *derive.Relation, query string) (sum int64) {
	for _, table := range m.parts(r) {
		for name, bytes := range m.sizes[table] {
			if query == "" || len(r.Stages) > 0 || mentions(query, name) {
				sum += bytes
			}
		}
	}
	return sum
}

// measure extrapolates the sizes of a table's columns to the full scale. If the table grows from the small sample
// to the large sample and has no LIMIT, its size is taken to be proportional to the scale factor. Otherwise each
// batch is assumed to write as much as the table holds in the large sample.
func (m *model) measure(t *testing.T, table string, batches int, limited bool) {
	columns, items := m.columns(t, table), []string{"count(*)"}
	for _, c := range columns {
		item := "8 * count(*)"
		if c.GetType() == "VARCHAR" {
			item = fmt.Sprintf("4 * count(*) + coalesce(sum(strlen(%s)), 0)", duckdb.QuoteName(c.GetName()))
		}
		items = append(items, item)
	}
	small, large := numbers(t, m.samples[0], table, items[:1]), numbers(t, m.samples[1], table, items)
	factor := float64(batches)
	if large[0] > 1.5*small[0] && !limited {
		factor = fullScale / sampleScales[1]
	}
	m.sizes[table] = map[string]int64{}
	for i, c := range columns {
		m.sizes[table][c.GetName()] = int64(large[i+1] * factor)
	}
}

func (m *model) columns(t *testing.T, table string) []*workpb.Column {
	columns, err := m.samples[0].Describe(t.Context(), "FROM "+table)
	if err != nil {
		t.Fatal(err)
	}
	return columns
}

// numbers returns some aggregates of a table.
func numbers(t *testing.T, db *duckdb.DB, table string, items []string) (values []float64) {
	for _, text := range column(t, db, fmt.Sprintf("SELECT CAST(unnest([%s]) AS VARCHAR) FROM %s", strings.Join(items, ", "), table)) {
		value, err := strconv.ParseFloat(text, 64)
		if err != nil {
			t.Fatal(err)
		}
		values = append(values, value)
	}
	return values
}
