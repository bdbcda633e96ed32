package jobspec

import (
	"testing"

	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
)

func shapeOfRequest(t *testing.T, text string, groups ...string) Shape {
	t.Helper()
	r := &pb.SubmitJobRequest{}
	if err := prototext.Unmarshal([]byte(text), r); err != nil {
		t.Fatal(err)
	}
	before := proto.CloneOf(r)
	shape := ComputeShape(r, groups)
	if !proto.Equal(r, before) {
		t.Errorf("the request has changed from %v to %v", before, r)
	}
	return shape
}

func TestShape_IsEqualOnlyForTheSamePlan(t *testing.T) {
	const f = ` stages {function: "f"}`
	// The requests in each row have one shape, which no other row has.
	rows := [][]string{
		{`spec {source {records: "a"}` + f + `}`, `key: "k" request_id: "r" spec {name: "n" source {records: "/data/{b"}` + f + `}`},
		{`spec {source {records: ["a", "b"]}` + f + `}`, `spec {source {records: ["{}", "b"]}` + f + `}`},
		{`spec {source {records: "{}"}` + f + `}`, `spec {source {records: '{"id": 1}'}` + f + `}`},
		{`spec {source {records: "{}" format: FORMAT_JSON}` + f + `}`},
		{`spec {source {records: "" format: FORMAT_LINES}` + f + `}`, `spec {source {records: "{}" format: FORMAT_LINES}` + f + `}`},
		{`spec {source {records: "a" folder: "/home"}` + f + `}`},
		{`spec {source {records: "a"} stages {function: "g"}}`},
		{`spec {source {records: "a"} stages {function: "f" cpus: 2}}`},
		{`spec {source {records: "a"} retries: 0` + f + `}`},
		{`spec {source {records: "a"} stages {python: "<m>:f" python_options {module: "1"}}}`},
		{`spec {source {records: "a"} stages {python: "<m>:f" python_options {module: "2"}}}`},
	}
	seen := map[Shape]bool{"": true, shapeOfRequest(t, rows[0][0], "staff"): true}
	for _, row := range rows {
		shape := shapeOfRequest(t, row[0])
		if seen[shape] {
			t.Errorf("%s has no shape of its own", row[0])
		}
		seen[shape] = true
		for _, other := range row[1:] {
			if shapeOfRequest(t, other) != shape {
				t.Errorf("%s has another shape than %s", other, row[0])
			}
		}
	}
}

func TestShape_IsEmptyIfThePlannerNeedsMore(t *testing.T) {
	const f = ` stages {function: "f"}`
	for _, request := range []string{
		`plan_only: true spec {source {records: "a"}` + f + `}`,
		`uploads {name: "u"} spec {source {records: "a"}` + f + `}`,
		`spec {source {files: "/a"}` + f + `}`,
		`spec {source {}` + f + `}`,
		`spec {source {records: "a"}` + f + f + `}`,
		`spec {source {records: "a"} stages {sql: "FROM input"}}`,
		`spec {source {records: "a"} stages {command: "cat"}}`,
		`spec {source {records: "a"} stages {python: "file.py:f"}}`,
		`spec {source {records: "{}"} stages {python: "<m>:f"}}`,
		`spec {source {records: "a,b" format: FORMAT_CSV}` + f + `}`,
		`spec {source {records: "[{}" format: FORMAT_JSON}` + f + `}`,
		`spec {source {records: "{}" types: "a DATE"}` + f + `}`,
		`spec {source {records: "a"} tables {key: "t" value: "/t.csv"}` + f + `}`,
		`spec {source {records: "a"} incremental: true` + f + `}`,
		`spec {source {records: "a"} sink {files {folder: "/out"}}` + f + `}`,
	} {
		if shapeOfRequest(t, request) != "" {
			t.Errorf("%s has a shape", request)
		}
	}
}
