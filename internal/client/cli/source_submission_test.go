package cli

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

const countRowsQuery = "SELECT count(*) AS n FROM input"

// runThroughAPI submits a job with the given input files as its uploads, and returns what `millrace result` gives.
func (c *testCluster) runThroughAPI(spec *pb.JobSpec, uploadNames ...string) commandResult {
	c.Helper()
	client := must.Get(api.Dial(c.coordinator.startupInfo["listen"]))
	defer client.Close()
	var files []*pb.Upload
	for _, name := range uploadNames {
		path := filepath.Join(c.dir, name)
		info := must.Get(os.Stat(path))
		files = append(files, &pb.Upload{Path: path, Name: name, SizeBytes: info.Size(), ModifiedUnixNanos: info.ModTime().UnixNano()})
	}

	job, err := client.Submit(c.Context(), spec, "", api.With(files))
	if err != nil {
		return commandResult{exitStatus: 2, stderr: err.Error()}
	}
	if len(files) > 0 {
		must.OK(c, client.Upload(c.Context(), job.GetId(), files, func(int64) {}))
	}
	return c.runClient("result", "-q", job.GetId())
}

func queryJob(src *pb.Source, query string) *pb.JobSpec {
	return &pb.JobSpec{Source: src, Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: query}}}}
}

func TestUploads_NoEntryOfSourceIsIgnored(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	c := newWorkspace(t, fileContents{
		"mine.txt": "a\nb\nc\n", "data/big.txt": "d\ne\n", "empty/_SUCCESS": "", "also/_SUCCESS": "",
	}).startCluster()
	c.startWorker("w")
	count := func(entries ...string) commandResult {
		return c.runThroughAPI(queryJob(&pb.Source{Files: entries}, countRowsQuery), "mine.txt")
	}

	mine := c.dir + "/mine.txt"
	for _, onWorker := range []string{"/data/big.txt", "/data", "/data/*.txt", "/missing.txt", "/data/a.zip/*.txt"} {
		c.want(count(mine, c.dir+onWorker), 1, "", onWorker+": matches none of the uploads")
	}
	for _, entry := range []string{mine, c.dir + "/m*.txt", c.dir, "mine.txt", "*.txt"} {
		c.want(count(entry), 0, "n\n3\n")
	}

	upload := []string{"submit", "-q", "--wait", "--upload", countRowsQuery}
	c.want(c.runClient(append(upload, "empty", "mine.txt", "also/", "data/*.txt", "data")...), 0, "n\n5\n")
	c.want(c.runClientWithStdin("f\n", append(upload, "mine.txt", "-")...), 0, "n\n4\n")
	redirected := c.clientCommand(append(upload, "data", "-")...)
	file := must.Get(os.Open(mine))
	defer file.Close()
	redirected.Stdin = file
	c.want(c.runToExit(redirected), 0, "n\n5\n")
}

func TestRecords_EmptyListIsInputWithoutRows(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	c := newWorkspace(t, fileContents{"t.csv": "k,v\n1,2\n"}).startCluster()
	c.startWorker("w")
	typed := &pb.Source{Format: pb.Format_FORMAT_JSON, Types: "k INTEGER"}
	table := "'" + c.dir + "/t.csv'"
	for _, job := range []struct {
		src         *pb.Source
		query, want string
	}{
		{&pb.Source{}, countRowsQuery, "n\n0\n"},
		{typed, countRowsQuery, "n\n0\n"},
		{&pb.Source{Format: pb.Format_FORMAT_CSV}, countRowsQuery, "n\n0\n"},
		{&pb.Source{}, "SELECT coalesce(sum(price), 0) AS n FROM input", "n\n0\n"},
		{&pb.Source{}, "SELECT count(line) AS n FROM input", "n\n0\n"},
		{&pb.Source{Types: "k INTEGER"}, "SELECT k FROM input", "k\n"},
		{typed, "SELECT v, count(i.k) AS n FROM " + table + " t LEFT JOIN input i ON i.k = t.k GROUP BY v", "v,n\n2,0\n"},
		{&pb.Source{AllText: true}, "SELECT typeof(v) AS t FROM " + table, "t\nVARCHAR\n"}, // the options belong to the table
	} {
		c.want(c.runThroughAPI(queryJob(job.src, job.query)), 0, job.want)
	}
	program := []*pb.Stage{{Processor: &pb.Stage_Command{Command: "wc -l"}}}
	c.want(c.runThroughAPI(&pb.JobSpec{Source: &pb.Source{}, Stages: program}), 0, "0\n")

	// A job whose author has forgotten the input is still an error.
	c.want(c.runThroughAPI(queryJob(nil, countRowsQuery)), 1, "", "no input")
	c.want(c.runThroughAPI(queryJob(&pb.Source{Folder: c.dir}, countRowsQuery)), 1, "", "no input")
	c.want(c.runThroughAPI(&pb.JobSpec{Stages: program}), 2, "", "source is missing")
	c.want(c.runLine("run --format csv 'FROM input'"), 2, "", "no input")
}

func TestRecords_EmptySourceDoesNotOverwriteOutput(t *testing.T) {
	skipWithoutSQL(t)
	c := newWorkspace(t, fileContents{"out/old.csv": "n\n7\n", "t.csv": "k\n1\n"}).startCluster()
	c.startWorker("w")
	write := func(spec *pb.JobSpec, mode pb.IfExists) commandResult {
		spec.Sink = &pb.Sink{Format: pb.Format_FORMAT_CSV, Files: &pb.FileSink{Folder: c.dir + "/out", IfExists: mode}}
		return c.runThroughAPI(spec)
	}
	const overwrite, listOutput = pb.IfExists_IF_EXISTS_OVERWRITE, "run -q 'FROM input ORDER BY n' out"

	program := &pb.JobSpec{Source: &pb.Source{}, Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}}}}
	c.want(write(program, overwrite), 1, "", "no files or records")
	c.want(write(queryJob(&pb.Source{Files: []string{}}, "FROM input"), overwrite), 1, "", "no files or records")
	c.mustStdout(write(queryJob(&pb.Source{}, countRowsQuery), pb.IfExists_IF_EXISTS_APPEND))
	c.want(c.runLine(listOutput), 0, "n\n0\n7\n")

	c.mustStdout(write(queryJob(&pb.Source{}, "SELECT k AS n FROM '"+c.dir+"/t.csv'"), overwrite))
	c.want(c.runLine(listOutput), 0, "n\n1\n")
	c.mustStdout(write(queryJob(&pb.Source{Range: &pb.IntegerRange{}}, countRowsQuery), overwrite))
	c.want(c.runLine(listOutput), 0, "n\n0\n")
}

func TestStartAfter_ReadsInputAsItIsAtStart(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	c := newWorkspace(t, fileContents{"data/a.txt": "1\n", "data/grows.log": "1\n"}).startCluster()
	c.startWorker("w", "--slots", "1")
	wantByID := map[string]string{}
	for input, want := range map[string]string{"data/*.txt": "n\n2\n", "data/grows.log": "n\n2\n", "data/later.csv": "n\n1\n"} {
		id := c.submit("-q", "--start-after", "3s", countRowsQuery, input)
		wantByID[id] = want
		c.mustStdout(c.runClient("pause", id)) // so that the job waits for the change, however slow the other commands are
	}

	c.changeFiles(`echo 2 | tee data/b.txt >>data/grows.log; printf 'v\n1\n' >data/later.csv`)
	for id, want := range wantByID {
		c.mustStdout(c.runClient("resume", id))
		c.want(c.runClient("result", "-q", id), 0, want)
	}
}
