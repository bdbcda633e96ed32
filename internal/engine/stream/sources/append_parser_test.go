package sources

import (
	"testing"

	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// parseAppends returns the text that counts as records in one producer's appends.
func parseAppends(dialect textreader.Dialect, appends ...string) (records string) {
	dialect.MaxRecordBytes = 1 << 20
	p := &appendParser{format: TextFormat{Dialect: dialect}, producers: map[string]ProducerState{}}
	for i, text := range appends {
		for _, part := range p.parse([]byte(text), &workpb.AppendInfo{Producer: "p", Bytes: int64(len(text)), FromPosition: int64(i)}) {
			if part.hasRecords {
				records += string(part.text)
			}
		}
	}
	return records
}

func TestAppendParser_EscapedQuoteContinuesField(t *testing.T) {
	csv := textreader.Dialect{Format: textreader.CSV, Delimiter: ",", Quote: '"', Escape: '\\'}
	for _, end := range []string{`98,z \" w"`, `98,z \\"`, `98,z \\\" "" w"`} {
		if got := parseAppends(csv, "1,a\n", "2,\"x\n", "99,y\n", end+"\n", "3,b\n"); got != "1,a\n3,b\n" {
			t.Errorf("%s: got the records %q", end, got)
		}
	}
}
