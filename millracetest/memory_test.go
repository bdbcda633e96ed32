//go:build cgo

package millracetest_test

import (
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"io"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/prototext"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/millracetest"
)

// These tests run jobs whose input comes from the client's memory, on a worker that may read no files.

func parseSpec(text string) *pb.JobSpec {
	spec := &pb.JobSpec{}
	must.Do(prototext.Unmarshal([]byte(text), spec))
	return spec
}

func readResult(t *testing.T, client *api.Client, id string) string {
	t.Helper()
	result, err := client.Result(t.Context(), id)
	must.OK(t, err)
	defer result.Close()
	text, err := io.ReadAll(result)
	must.OK(t, err)
	return string(text)
}

func TestSubmitData_ReadsDataLikeFile(t *testing.T) {
	cluster := millracetest.Start(millracetest.Config{SQL: true})
	defer cluster.Close()

	const sum = `stages {sql: "SELECT sum(a) AS a, min(filename) AS f FROM input"}`
	large := strings.Repeat(`{"a":1,"text":"`+strings.Repeat("x", 182)+"\"}\n", 10_000)
	var compressed bytes.Buffer
	zipper := gzip.NewWriter(&compressed)
	must.Get(zipper.Write([]byte("a\n5\n")))
	must.Do(zipper.Close())

	for _, c := range []struct{ name, content, spec, want string }{
		{"", large, sum, "a,f\n10000,upload-0\n"},
		{"o.csv", "a\n1\n2\n", sum, "a,f\n3,o.csv\n"},
		{"x.zip/[1] *.csv.gz", compressed.String(), sum, "a,f\n5,x.zip/[1] *.csv.gz\n"},
		{"o.txt", "a\n4\n", `source {format: FORMAT_CSV}` + sum, "a,f\n4,o.txt\n"},
		{"", "", `stages {sql: "SELECT count(*) AS n FROM input"}`, "n\n0\n"},
	} {
		spec := parseSpec(c.spec + `sink {format: FORMAT_CSV}`)
		job, err := cluster.Client.SubmitData(t.Context(), spec, "", api.FromBytes(c.name, []byte(c.content)))
		must.OK(t, err)
		if got := readResult(t, cluster.Client, job.GetId()); got != c.want {
			t.Errorf("%q: got %q, want %q", c.name, got, c.want)
		}
	}
}

func TestUpload_FormsSourceAndTablesWithoutPaths(t *testing.T) {
	cluster := millracetest.Start(millracetest.Config{SQL: true})
	defer cluster.Close()
	service := pb.NewJobServiceClient(cluster.Client.Conn())

	// The uploads differ only in their content.
	contents := []string{"id,n\n1,1\n", "id,n\n2,2\n", "id,n\n1,3\n", "id,n\n2,4\n"}
	request := &pb.SubmitJobRequest{Spec: parseSpec(`sink {format: FORMAT_CSV}
		stages {sql: "SELECT input.n, a.n AS a, b.n AS b FROM input LEFT JOIN a USING (id) LEFT JOIN b USING (id) ORDER BY id"}`)}
	for i, table := range []string{"", "", "a", "b"} {
		sum := sha256.Sum256([]byte(contents[i]))
		request.Uploads = append(request.Uploads,
			&pb.Upload{Name: "o.csv", SizeBytes: int64(len(contents[i])), Sha256: sum[:], Table: table != "", TableName: table})
	}

	response, err := service.SubmitJob(t.Context(), request)
	must.OK(t, err)
	id := response.GetJob().GetId()
	for i, content := range contents {
		stream := must.Get(service.UploadFile(t.Context()))
		must.OK(t, stream.Send(&pb.UploadFileRequest{Id: id, Upload: uint32(i), Data: []byte(content)}))
		must.Get(stream.CloseAndRecv())
	}
	must.Get(service.StartJob(t.Context(), &pb.StartJobRequest{Id: id}))

	if got, want := readResult(t, cluster.Client, id), "n,a,b\n1,3,\n2,,4\n"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestInlineRecords_JSONObjectsHaveColumns(t *testing.T) {
	cluster := millracetest.Start(millracetest.Config{SQL: true})
	defer cluster.Close()
	got, err := cluster.Run(t.Context(), `{source: {records: ['', '{"a":1}', ' ', '{"a":2}', '']},
		stages: [{sql: "SELECT sum(a) AS a, count(*) AS n FROM input"}], sink: {format: csv}}`)
	if err != nil || got != "a,n\n3,2\n" {
		t.Errorf("got %q, %v, want the sum 3 of 2 records", got, err)
	}
}
