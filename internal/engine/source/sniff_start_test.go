package source

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestReadTextSample_ReturnsWholeDecodedLines(t *testing.T) {
	long := "id,v\n" + strings.Repeat("3,\"long\nlong\"\n", 1000)
	returns := strings.Repeat("1,2\r", 1000)
	wide := strings.Repeat("x", 100_000)
	for _, c := range []struct {
		name, text, encoding string
		want                 string
		whole                bool
	}{
		{"a.csv", "\ufeffid,v\n1,x\n2,y", "", "id,v\n1,x\n2,y", true},
		{"a.csv", "", "", "", true},
		{"a.csv", long, "", long[:5+78*14], false},
		{"a.csv.gz", string(compressorByExtension[".gz"](long)), "", long[:5+78*14], false},
		// A header alone is not a useful sample, so the next line is read too.
		{"a.csv", "id,v\n" + wide + "\n" + wide + wide + wide, "", "id,v\n" + wide + "\n", false},
		{"a.csv", "a\xe9\n", "latin-1", "aé\n", true},
		{"a.csv", "\xff\xfea\x00,\x00b\x00\n\x00", "utf-16", "a,b\n", true},
		{"a.csv", "a\x00,\x00b\x00\n\x00", "UTF-16LE", "a,b\n", true},
		{"a.csv", returns, "", returns[:1100], false},
	} {
		src := fileSource(writeFile(t, filepath.Join(t.TempDir(), c.name), c.text))
		src.Encoding = c.encoding
		fragments, _ := mustListAndSniff(t, src)
		got, err := ReadTextSample(t.Context(), src, fragments[0], 1100, Options{})
		if err != nil || string(got.Text) != c.want || got.IsWholeFile != c.whole {
			t.Errorf("%.20q: got %d bytes, %.40q, whole %v, %v", c.text, len(got.Text), got.Text, got.IsWholeFile, err)
		}
	}
}

func TestReadTextSample_RejectsRecordOverLimit(t *testing.T) {
	src := fileSource(writeFile(t, filepath.Join(t.TempDir(), "x.csv"), strings.Repeat("x", 300_000)))
	src.MaxRecordBytes = new(int64(1000))
	fragments, _ := mustListAndSniff(t, src)
	_, err := ReadTextSample(t.Context(), src, fragments[0], 10, Options{})
	if failureClass(err) != pb.OutcomeClass_OUTCOME_CLASS_FATAL || !strings.Contains(err.Error(), "longer than 1000 bytes") {
		t.Errorf("got %v", err)
	}
}

func TestEncoding_RejectsUnknownName(t *testing.T) {
	src := fileSource(writeFile(t, filepath.Join(t.TempDir(), "x.txt"), "a\n"))
	src.Encoding = "klingon"
	if _, _, err := listAndSniff(t, src); err == nil || !strings.Contains(err.Error(), "klingon") {
		t.Errorf("got %v", err)
	}
}

func TestPickSampleIndexes(t *testing.T) {
	var fragments []*workpb.Fragment
	for i := range 100 {
		// Every other file is empty.
		fragments = append(fragments, &workpb.Fragment{Unit: workpb.Unit_UNIT_BYTES, SizeBytes: int64(i % 2)})
	}
	fragments[51].SizeBytes = 7
	picked := PickSampleIndexes(fragments, 4)
	if len(picked) < 4 || len(picked) > 5 || picked[0] != 1 || picked[len(picked)-1] != 99 || !slices.Contains(picked, 51) {
		t.Errorf("got %v", picked)
	}
	if picked := PickSampleIndexes(fragments[:6], 4); !slices.Equal(picked, []int{1, 3, 5}) {
		t.Errorf("got %v", picked)
	}
}
