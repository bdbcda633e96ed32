package e2e

import (
	"cmp"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
)

// auctionEvents returns a CSV text with events about people, auctions and bids. The events' times are distinct,
// lie around midnight, and are out of order by less than a second.
func auctionEvents() string {
	var text strings.Builder
	text.WriteString("kind,ts,id,person,name,region,category,price,channel,url\n")
	r, start := rand.New(rand.NewPCG(1, 2)), time.Date(2020, 1, 1, 23, 58, 0, 0, time.UTC)
	for i := range 3000 {
		people, auctions := i/50, i/10
		kind, id, person := "bid", max(auctions-r.IntN(20), 0), max(people-r.IntN(1+r.IntN(30)), 0)
		switch {
		case i%50 == 0:
			kind, id, person = "person", people, people
		case i%10 == 1:
			kind, id = "auction", auctions
		}
		at := start.Add(time.Duration(i-r.IntN(8))*100*time.Millisecond + time.Duration(i)*time.Microsecond)
		fmt.Fprintf(&text, "%s,%s,%d,%d,p%[4]d,r%d,%d,%d,c%d,https://shop.example/s%[6]d/a%[3]d/?channel=c%[8]d\n",
			kind, at.Format("2006-01-02 15:04:05.000000"), id, person, person%5, id%4, r.IntN(100), r.IntN(4))
	}
	return text.String()
}

func TestStream_NexmarkQueriesMatchBatchJobs(t *testing.T) {
	compareStreamQueries(t, "testdata/nexmark.sql")
}

func TestStream_WindowQueriesMatchBatchJobs(t *testing.T) {
	compareStreamQueries(t, "testdata/windows.sql")
}

// compareStreamQueries runs each query of a file as a stream and as an ordinary job, and compares the results.
func compareStreamQueries(t *testing.T, path string) {
	t.Parallel()
	needSQL(t)
	script, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	head := regexp.MustCompile(`(?m)^-- (\w+): (\w+) ?(.*)\n`)
	parts, events := head.Split(string(script), -1), auctionEvents()
	for i, match := range head.FindAllStringSubmatch(string(script), -1) {
		t.Run(match[1], func(t *testing.T) {
			w := newParallelEnv(t, map[string]string{"events.csv": events, "labels.csv": "number,label\n0,new\n1,used\n2,rare\n"})
			rule, argument := match[2], match[3]
			query, plain, _ := strings.Cut(parts[i+1], "-- plain\n")
			run := func(query string, flags ...string) runResult {
				input := []string{"events.csv"}
				// A dry run writes no files, so feed this stream from standard input instead.
				if isStream := slices.Contains(flags, "--follow"); isStream && rule == "files" {
					input = []string{"--format=csv", "-"}
				} else if isStream {
					input = append(input, "--dry-run")
				}
				cmd := w.command(slices.Concat([]string{"run", "-q", "--sql=" + parts[0] + query}, input, flags)...)
				cmd.Stdin = strings.NewReader(events)
				return w.runCommand(cmd)
			}
			if rule == "refused" {
				w.wantFailure(run(query, "--follow"), argument)
				return
			}
			answer := func(query string, flags ...string) []string {
				folder := t.TempDir()
				if rule == "files" {
					flags = append(flags, "-o", folder+"/", "--output-format", "csv", "--partition-by", "day")
				}
				got := run(query, flags...)
				keys, _ := strconv.Atoi(argument)
				rows := latestRows(got.stdout+partitionedRows(t, folder), keys)
				if got.status != 0 || len(rows) < 3 {
					t.Fatalf("%v: %+v", flags, got)
				}
				return rows
			}
			want := answer(cmp.Or(plain, query))
			check := func(flags ...string) {
				if got := answer(query, flags...); !slices.Equal(got, want) {
					t.Errorf("%v: got %d rows, want %d:\n%.500s\n%.500s", flags, len(got), len(want), fmt.Sprint(got), fmt.Sprint(want))
				}
			}
			if check("--follow"); plain != "" {
				check("--batch", "50KB")
			}
		})
	}
}

// latestRows returns the sorted lines of a CSV text. If the argument keys is positive, that many leading columns
// form a key, and only the last row for each key is kept.
func latestRows(text string, keys int) []string {
	if keys == 0 {
		return slices.Sorted(strings.Lines(text))
	}
	last := map[string]string{}
	for line := range strings.Lines(text) {
		last[fmt.Sprint(strings.Split(line, ",")[:keys])] = line
	}
	return slices.Sorted(maps.Values(last))
}

// partitionedRows returns the rows of the CSV files in a folder. Each row is prefixed with the name of its
// partition.
func partitionedRows(t *testing.T, folder string) string {
	var all strings.Builder
	files, _ := filepath.Glob(folder + "/*=*/*.csv")
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		_, rows, _ := strings.Cut(string(text), "\n")
		for row := range strings.Lines(rows) {
			all.WriteString(filepath.Base(filepath.Dir(file)) + "," + row)
		}
	}
	return all.String()
}
