package cli

import (
	"fmt"
	"maps"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

func TestMapReduce_RunsHadoopWordCount(t *testing.T) {
	skipWithoutSQL(t)
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip("needs python3")
	}
	example, err := filepath.Abs("../../../examples/hadoop")
	if err != nil {
		t.Fatal(err)
	}
	files, counts := map[string]string{"empty.txt": ""}, map[string]int{}
	for i := range 3_000 {
		word := fmt.Sprintf("%c%d", "aB_"[i%3], i*i%211)
		counts[word]++
		files[fmt.Sprintf("in/%d.txt", i%2)] += word + " \n"[i/2%2:]
	}
	want := ""
	for _, word := range slices.Sorted(maps.Keys(counts)) {
		want += fmt.Sprintf("%s\t%d\n", word, counts[word])
	}
	w := newWorkspace(t, files)
	job := []string{"run", "-q", "--mapper", example + "/mapper.py", "--reducer", example + "/reducer.py"}
	w.want(w.run("", append(job, "in", "--partitions=2")...), 0, want)
	w.want(w.run("", append(job, "empty.txt")...), 0, "")
}

// Each reducer prints an extra line at the end of its output, so that the test can see where one batch ends and
// the next begins.
func TestMapReduce_ReducersGetWholeKeysInByteOrder(t *testing.T) {
	skipWithoutSQL(t)
	lines := []string{"", "\t", "a", "a\t", "a b\tx", "a\x00\tx", "a\x01\tx", "\xff\xfe\t\x80", "é\tx\ty\r", "B\tx"}
	for i := range 30_000 {
		lines = append(lines, fmt.Sprintf("k%d\t%d", min(i*7919%1_000, 700), -i))
	}
	keyOf := func(line string) string { key, _, _ := strings.Cut(line, "\t"); return key }
	w := newWorkspace(t, map[string]string{"1.txt": strings.Join(lines[:10_000], "\n"), "2.txt": strings.Join(lines[10_000:], "\n") + "\n"})
	slices.SortStableFunc(lines, func(a, b string) int { return strings.Compare(keyOf(a), keyOf(b)) })
	for _, partitions := range []int{1, 2, 3, 7} {
		got := w.run("", "run", "-q", "--reducer", "cat; echo END", "--format=lines", "--partitions", fmt.Sprint(partitions), "?.txt")
		if got.exitStatus != 0 || strings.ReplaceAll(got.stdout, "END\n", "") != strings.Join(lines, "\n")+"\n" {
			t.Fatalf("%d partitions: status %d, %s%.200q", partitions, got.exitStatus, got.stderr, got.stdout)
		}
		reducerOf, busy := map[string]int{}, map[int]bool{}
		for i, text := range strings.Split(got.stdout, "END\n") {
			for line := range strings.Lines(text) {
				key := keyOf(strings.TrimSuffix(line, "\n"))
				if other, seen := reducerOf[key]; seen && other != i {
					t.Fatalf("%d partitions: the key %q is in two reducers", partitions, key)
				}
				reducerOf[key], busy[i] = i, true
			}
		}
		if ran := strings.Count(got.stdout, "END\n"); ran != partitions || len(busy) < min(partitions, 2) {
			t.Errorf("%d partitions: %d reducers ran, %d with input", partitions, ran, len(busy))
		}
	}
}

func TestMapReduce_SortCombinesWithOtherStages(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "k,n\nb,1\na,2\nb,3\n", "b.csv": "k,n\na,4\n"})
	const reducer = "{command: cat, exchange: sort}"
	for stages, want := range map[string]string{
		"{sql: FROM input}, " + reducer:                                                                                "a\t2\na\t4\nb\t1\nb\t3\n",
		"{sql: 'SELECT k, median(n)::INT FROM input GROUP BY k'}, " + reducer:                                          "a\t3\nb\t2\n",
		"{sql: FROM input}, " + reducer + ", {sql: FROM input LIMIT 1}":                                                "line\na\t2\n",
		"{sql: FROM input}, {command: 'cut -f 2', exchange: sort}, " + reducer:                                         "1\n2\n3\n4\n",
		"{name: m, command: printenv mapreduce_map_input_file MILLRACE_STAGE}, {command: sed s:.*/::, exchange: sort}": "a.csv\nb.csv\nm\nm\n",
	} {
		w.writeFile("job.yaml", "source: {files: ['*.csv']}\nbatch: {partitions: 2}\nstages: ["+stages+"]\n")
		w.want(w.run("", "run", "-q", "job.yaml"), 0, want)
	}
}

func TestMemoryErrors_NameSortOrQuery(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.txt": "b\na\n"})
	job := []string{"run", "-q", "--slots", "2", "--max-memory", "1MiB", "--retries", "0", "a.txt"}
	w.want(w.run("", append(job, "--mapper", "cat", "--reducer", "wc -l")...), 1, "", "the sort for the reducers", "--max-memory")
	w.want(w.run("", append(job, "--sql", "SELECT line, count(*) FROM input GROUP BY line ORDER BY line")...), 1, "", "the query needs more memory", "--max-memory")
}
