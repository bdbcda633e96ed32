//go:build unix

package e2e

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/corpus"
)

// Each CSV file of the csv-spectrum suite yields the records in the suite's JSON file of the same name.
func TestSource_PassesCSVSpectrumSuite(t *testing.T) {
	t.Parallel()
	needSQL(t)
	folder := corpus.Path(t, "csv-spectrum")
	files, err := filepath.Glob(filepath.Join(folder, "csvs", "*.csv"))
	if err != nil || len(files) == 0 {
		t.Fatalf("no files: %v", err)
	}
	for _, file := range files {
		name := strings.TrimSuffix(filepath.Base(file), ".csv")
		t.Run(name, func(t *testing.T) {
			w := newParallelEnv(t, nil)
			got := w.run("run", "-q", "--sql", "SELECT * FROM input", "--output-format", "json", file)
			if got.status != 0 {
				t.Fatal(got.stderr)
			}
			have, want := stringifyValues(parseJSONLines(t, got.stdout)), stringifyValues(readSpectrumJSON(t, file, filepath.Join(folder, "json", name+".json")))
			if !reflect.DeepEqual(have, want) {
				t.Errorf("got  %q\nwant %q", have, want)
			}
		})
	}
}

// readSpectrumJSON returns the expected records for a CSV file. It reads them from the matching JSON file, which holds a list
// or a single record. It allows for copies of the suite that have lost their carriage returns.
func readSpectrumJSON(t *testing.T, file, path string) []map[string]any {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	csv, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.Contains(csv, []byte("\r")) {
		text = bytes.ReplaceAll(text, []byte(`\r\n`), []byte(`\n`))
	}
	// Fix an error in the suite: in this case, the JSON file and the CSV file have different phone numbers.
	text = bytes.ReplaceAll(text, []byte(`"Contact Phone Number": "1234567890"`), []byte(`"Contact Phone Number": "2095257564"`))
	if text = bytes.TrimSpace(text); text[0] == '{' {
		text = append(append([]byte("["), text...), ']')
	}
	var records []map[string]any
	if err := json.Unmarshal(text, &records); err != nil {
		t.Fatal(err)
	}
	return records
}

// parseJSONLines reads JSON lines.
func parseJSONLines(t *testing.T, text string) []map[string]any {
	t.Helper()
	var all []map[string]any
	for d := json.NewDecoder(strings.NewReader(text)); ; {
		d.UseNumber()
		var one map[string]any
		if err := d.Decode(&one); errors.Is(err, io.EOF) {
			return all
		} else if err != nil {
			t.Fatal(err)
		}
		all = append(all, one)
	}
}

// stringifyValues converts all values to text, because the suite's JSON files contain only strings. An empty field counts as
// missing.
func stringifyValues(records []map[string]any) []map[string]string {
	all := make([]map[string]string, len(records))
	for i, record := range records {
		all[i] = map[string]string{}
		for k, v := range record {
			if v != nil {
				all[i][k] = fmt.Sprint(v)
			} else {
				all[i][k] = ""
			}
		}
	}
	return all
}
