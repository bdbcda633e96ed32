package view

import (
	"slices"
	"testing"

	"google.golang.org/protobuf/encoding/prototext"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestFormatPlan(t *testing.T) {
	for name, c := range map[string]struct{ explained, want string }{
		"a chain has no tree": {`fragments: 1 plan {
			fragments {path: "/a" size_bytes: 10} format: FORMAT_LINES
			stages {input: STAGE_INPUT_SOURCE steps {sql {query: "partial"}}}
			stages {input: STAGE_INPUT_COLLECT reason: "a merge" steps {sql {query: "merge"}}}}`, `
source: 1 file, 10 B, lines
stage 1: reads the source, in batches sized by measured speed
  step: sql
    partial
stage 2: collects all outputs of the previous stage in one batch
  why: a merge
  step: sql
    merge
result: in the last stage's format
`},
		"a stream": {`fragments: 3 plan {
			fragments {name: "data/app.jsonl"} fragments {name: "topic orders"} format: FORMAT_JSON
			stages {cut {rule: CUT_RULE_RECORDS size: 1 serial: true} steps {stream {
				rows {sql {query: "rows"}} partial {sql {query: "partial"}} combine {sql {query: "combine"}} merge {sql {query: "merge"}}}}}}`, `
source: a stream of json from data/app.jsonl, topic orders, and 1 more
stage 1: reads the source, continuously, on one worker
  step: sql
    rows
  step: sql
    partial
  merges its state with: sql
    combine
  makes results with: sql
    merge
result: in the last stage's format
`},
		"a graph": {`fragments: 203 plan {
			fragments {path: "/a" size_bytes: 10} fragments {path: "/b" size_bytes: 20} format: FORMAT_LINES
			table {name: "users"} scans {count: 1} scans {first: 1 count: 2} scans {first: 3 count: 200}
			stages {input: STAGE_INPUT_SOURCE scan {count: 1} cut {rule: CUT_RULE_ONE} reason: "it is small"}
			stages {input: STAGE_INPUT_SOURCE scan {first: 1 count: 2 table {name: "orders" files {format: FORMAT_PARQUET}}}
				reads {stages: 1 mode: READ_MODE_ALL table: "s1"}}
			stages {input: STAGE_INPUT_SOURCE scan {first: 3 count: 200 table {name: "items" files {format: FORMAT_PARQUET}}}}
			stages {name: "totals" input: STAGE_INPUT_PARTITIONS partitions: 16384 reason: "both sides are large"
				reads {stages: 2 mode: READ_MODE_HASH key: "id" may_split: true} reads {stages: 3 mode: READ_MODE_HASH key: "order_id" table: "s3"}
				reads {stages: 1 mode: READ_MODE_ALL table: "s1"}
				steps {sql {query: "join" tables {name: "s1" of_stages: true}
					tables {name: "nation" files {format: FORMAT_JSON fragments {size_bytes: 5}}}}}}
			stages {input: STAGE_INPUT_PARTITIONS partitions: 3 cut {rule: CUT_RULE_BATCHES size: 3} reads {stages: 4 mode: READ_MODE_RANGE key: "total DESC"}}
			stages {input: STAGE_INPUT_COLLECT reason: "one batch: one file" requires: "plan:10"}}`, `
source: table users: 1 file, 10 B, lines
plan:
  stage 6: in one batch
  │  why: one file
  └─ collect ← stage 5: in 3 batches
     └─ range exchange on total DESC ← stage 4 (totals): in batches by size, of 16,384 partitions
        │  why: both sides are large
        ├─ hash exchange on id (splits frequent keys) ← stage 2: in batches sized by measured speed
        │  ├─ split ← table orders: 2 files, at least 20 B, parquet
        │  └─ broadcast ← stage 1: in one batch
        │     │  why: it is small
        │     └─ read whole ← table users (the source)
        ├─ hash exchange on order_id ← stage 3: in batches sized by measured speed
        │  └─ split ← table items: 200 files, parquet
        ├─ broadcast ← stage 1 (see above)
        └─ read whole by each batch ← table nation: 1 file, 5 B, json
stage 1:
stage 2: batch is a part of table orders, s1 is from stage 1
stage 3: batch is a part of table items
stage 4 (totals): batch is from stage 2, s3 is from stage 3, s1 is from stage 1
  step: sql
    join
stage 5: batch is from stage 4
stage 6:
result: in the last stage's format
`},
	} {
		t.Run(name, func(t *testing.T) {
			explained := &workpb.ExplainJobResponse{}
			if err := prototext.Unmarshal([]byte(c.explained), explained); err != nil {
				t.Fatal(err)
			}
			if got := FormatPlan(explained, &pb.Job{State: pb.JobState_JOB_STATE_DONE}); got != c.want[1:] {
				t.Errorf("got:\n%s\nwant:%s", got, c.want)
			}
		})
	}
}

// A command is shown with quotes, so that it can be pasted into --command.
func TestFormatCommandLine_RoundTrips(t *testing.T) {
	for _, argv := range [][]string{
		{"wc", "-w"}, {"grep", "a b", ""}, {"sed", `s/'/"/`}, {"awk", `{print "$1\n"}`}, {"echo", "#1", "a\nb", `\`},
	} {
		line := formatCommandLine(&workpb.CommandStep{Argv: argv})
		if words, err := jobspec.SplitCommand(line); err != nil || !slices.Equal(words, argv) {
			t.Errorf("%q is shown as %s, which is %q (%v)", argv, line, words, err)
		}
	}
}
