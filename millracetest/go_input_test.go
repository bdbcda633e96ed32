//go:build cgo

package millracetest_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/millracetest"
	"github.com/millrace/millrace/worker"
)

func TestGoFunction_GetsTheRightValuesOrIsRefused(t *testing.T) {
	type partitioned struct {
		Kind  string
		Bytes []byte `json:"bytes"`
	}
	folder := t.TempDir()
	for name, content := range map[string]string{
		"parts/kind=a/1.jsonl": `{"bytes":"YWL/"}` + "\n", "upper/1.jsonl": `{"N":1}` + "\n", "image.jpg": "\xff\xd8\xff",
		"reserved.csv": "id,millrace.json_row\n1,hello\n",
	} {
		must.OK(t, os.MkdirAll(filepath.Dir(filepath.Join(folder, name)), 0o755))
		must.OK(t, os.WriteFile(filepath.Join(folder, name), []byte(content), 0o644))
	}
	cluster := startCluster(t, millracetest.Config{SQL: true, DataRoots: []string{folder}},
		emitRecord[partitioned]("echo"), emitConstant("lower", blobs{N: 2}), keyedConstant("keyed", 1),
		worker.Map("size", func(_ context.Context, b []byte, emit func(string)) error { emit(strconv.Itoa(len(b))); return nil }))

	const parts, asJSON = "source: {files: [DIR/parts]}, ", ", sink: {format: json}"
	const row = `{"Kind":"a","bytes":"YWL/"}` + "\n"
	for _, c := range []struct{ job, want, wantErr string }{
		{job: parts + "stages: [{function: echo}]" + asJSON, want: row},
		{job: parts + "stages: [{sql: FROM input}, {function: echo}]" + asJSON, wantErr: "from_base64(bytes)"},
		{job: parts + `stages: [{sql: "SELECT kind, from_base64(bytes) AS bytes FROM input"}, {function: echo}]` + asJSON, want: row},
		{job: `source: {files: [DIR/image.jpg], format: files}, stages: [{sql: "SELECT path, content FROM input"}, {function: size}]`, want: "3\n"},
		{job: "source: {files: [DIR/reserved.csv]}, stages: [{sql: FROM input}]" + asJSON, wantErr: "reserved name"},
		{job: parts + "follow: {}, stages: [{function: keyed}]", wantErr: "GROUP BY"},
	} {
		got, err := cluster.Run(t.Context(), "{"+strings.ReplaceAll(c.job, "DIR", folder)+"}")
		if got != c.want || (err == nil) != (c.wantErr == "") || !strings.Contains(fmt.Sprint(err), c.wantErr) {
			t.Errorf("%s: got %q, %v", c.job, got, err)
		}
	}

	const appending = "{source: {records: [a]}, stages: [{function: lower}], sink: {format: json, files: {folder: %s/upper, if_exists: append}}}"
	if failure := runToFailure(t, cluster, fmt.Sprintf(appending, folder)); !strings.Contains(failure, `is spelled "N"`) {
		t.Errorf("got %q for a key that the folder spells differently", failure)
	}
}
