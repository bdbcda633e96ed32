package jobspec

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/millrace/millrace/api/millracev1"
)

var update = flag.Bool("update", false, "rewrite golden files")

// checkGolden compares a result with a golden file. With -update, it writes the file instead.
func checkGolden(t *testing.T, path, got string) {
	t.Helper()
	if *update {
		if err := os.WriteFile(path, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
		return
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if string(want) != got {
		t.Errorf("%s differs (go test -update rewrites it): %s", path, firstDifference(string(want), got))
	}
}

func firstDifference(want, got string) string {
	wants := strings.Split(want, "\n")
	for i, line := range strings.Split(got, "\n") {
		if i >= len(wants) || wants[i] != line {
			return fmt.Sprintf("line %d is %q", i+1, line)
		}
	}
	return "the end is missing"
}

// forEachTestdataFile runs a test for every file that matches a pattern in testdata.
func forEachTestdataFile(t *testing.T, pattern string, test func(t *testing.T, path string, data []byte)) {
	t.Helper()
	paths, err := filepath.Glob("testdata/" + pattern)
	if err != nil || len(paths) == 0 {
		t.Fatalf("testdata/%s: no files (%v)", pattern, err)
	}
	for _, path := range paths {
		t.Run(filepath.Base(path), func(t *testing.T) {
			data, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			test(t, path, data)
		})
	}
}

func TestParseJob_ReportsErrorsInInvalidFiles(t *testing.T) {
	forEachTestdataFile(t, "faults/*.yaml", func(t *testing.T, path string, data []byte) {
		_, err := ParseJob(data, filepath.Base(path))
		if err == nil {
			t.Fatal("the file has no faults")
		}
		checkGolden(t, strings.TrimSuffix(path, ".yaml")+".txt", err.Error()+"\n")
	})
}

func TestParseJob_DecodesValidFiles(t *testing.T) {
	forEachTestdataFile(t, "jobs/*.yaml", func(t *testing.T, path string, data []byte) {
		spec, err := ParseJob(data, path)
		if err != nil {
			t.Fatal(err)
		}
		checkGolden(t, strings.TrimSuffix(path, ".yaml")+".json", stableJSON(t, spec))
	})
}

// stableJSON returns a job as stable JSON; protojson varies its spaces on purpose.
func stableJSON(t *testing.T, spec *pb.JobSpec) string {
	t.Helper()
	data, err := protojson.MarshalOptions{UseProtoNames: true}.Marshal(spec)
	if err != nil {
		t.Fatal(err)
	}
	var v any
	if err := json.Unmarshal(data, &v); err != nil {
		t.Fatal(err)
	}
	pretty, err := json.MarshalIndent(v, "", "  ")
	if err != nil {
		t.Fatal(err)
	}
	return string(pretty) + "\n"
}

// A job file in JSON yields the same job and the same faults.
func TestParseJob_AcceptsJSON(t *testing.T) {
	const asYAML = "source: {files: [a.csv]}\nstages:\n- sql: SELECT 1 FROM input\n"
	const asJSON = `{"source": {"files": ["a.csv"]}, "stages": [{"sql": "SELECT 1 FROM input"}]}`
	fromYAML, err := ParseJob([]byte(asYAML), "y")
	if err != nil {
		t.Fatal(err)
	}
	fromJSON, err := ParseJob([]byte(asJSON), "j")
	if err != nil {
		t.Fatal(err)
	}
	if a, b := stableJSON(t, fromYAML), stableJSON(t, fromJSON); a != b {
		t.Errorf("YAML gives %s, JSON %s", a, b)
	}
}

func TestParseJob_LimitsErrorCount(t *testing.T) {
	_, err := ParseJob([]byte("source: {files: ["+strings.Repeat("1, ", 5000)+"]}\nstages: []\n"), "f")
	lines := strings.Split(err.Error(), "\n")
	if len(lines) != maxJobFileErrors || !strings.Contains(lines[maxJobFileErrors-1], "more faults") {
		t.Errorf("got %d lines that end in %q, want %d that end in a count", len(lines), lines[len(lines)-1], maxJobFileErrors)
	}
}

func TestParseJob_RejectsMaliciousFiles(t *testing.T) {
	for name, data := range map[string]string{
		"brackets":    strings.Repeat("[", 1<<20),
		"braces":      strings.Repeat("{a: ", 1<<18),
		"dashes":      strings.Repeat("- ", 1<<20),
		"keys":        strings.Repeat("? ", 1<<20),
		"binary":      "\x00\x01\x02",
		"utf-16":      "\xff\xfea\x00:\x00",
		"large":       strings.Repeat("#", MaxJobFileBytes+1),
		"alias cycle": "source: &a\n  files: *a\nstages: &s [*s]\n",
		"alias bomb":  "source: {files: &a [x,x,x,x], records: [*a,*a,*a]}\nstages: [{sql: x}]\n",
	} {
		if _, err := ParseJob([]byte(data), name); err == nil {
			t.Errorf("%s: no error", name)
		}
	}
}

func FuzzParseJob(f *testing.F) {
	for _, pattern := range []string{"testdata/faults/*.yaml", "testdata/jobs/*.yaml"} {
		paths, _ := filepath.Glob(pattern)
		for _, path := range paths {
			data, err := os.ReadFile(path)
			if err != nil {
				f.Fatal(err)
			}
			f.Add(data)
		}
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		spec, err := ParseJob(data, "fuzz")
		if err != nil {
			faults, ok := err.(Faults)
			if !ok || len(faults) == 0 {
				t.Fatalf("got %v, want Faults", err)
			}
			for _, fault := range faults {
				if fault.Line < 1 || fault.Column < 1 {
					t.Errorf("the fault has no position: %+v", fault)
				}
			}
			return
		}
		if faults := Check(spec); len(faults) > 0 {
			t.Errorf("ParseJob accepts a job that Check rejects: %v", faults)
		}
	})
}

func TestCheck_BoundsWorkOnHugeSpecs(t *testing.T) {
	if DidYouMean("a", []string{"a" + strings.Repeat("_", 1000)}, "") != "" {
		t.Error("a very long name was compared")
	}
	spec := &pb.JobSpec{Stages: slices.Repeat([]*pb.Stage{{Reads: "x"}}, 1000)}
	if n := len(Check(spec)); n > 3*MaxStages {
		t.Errorf("%d faults: stages beyond the limit were compared", n)
	}
	spec.Source = &pb.Source{Records: slices.Repeat([]string{"\n"}, maxCheckErrors)}
	if n := len(Check(spec)); n != maxCheckErrors {
		t.Errorf("got %d faults, want %d", n, maxCheckErrors)
	}
}

func TestDidYouMean_CountsEditsInCharacters(t *testing.T) {
	known := []string{"files", "größe", "注文番号"}
	for given, want := range map[string]string{"flies": "files", "große": "größe", "注番文号": "注文番号", "商品名前": "", "fxxes": ""} {
		if got := DidYouMean(given, known, ""); (got == "") != (want == "") || !strings.Contains(got, want) {
			t.Errorf("the hint for %s is %q, want one that names %q", given, got, want)
		}
	}
}
