package callspec

import (
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestConvert_KeepsValueOrFails(t *testing.T) {
	for _, c := range []struct {
		data          string
		from, to      pb.ValueEncoding
		want, wantErr string
	}{
		{data: "123", from: Text, to: JSON, want: `"123"`},
		{data: "123", from: Bytes, to: JSON, want: "123"},
		{data: ` "a\n"`, from: JSON, to: Text, want: "a\n"},
		{data: `"\uD83D\ude00 \ufffd"`, from: JSON, to: Bytes, want: "😀 \ufffd"},
		{data: `"\\ud800"`, from: JSON, to: Text, want: `\ud800`},
		{data: "123", from: JSON, to: Text, wantErr: "expected a string"},
		{data: "\xff", from: Text, to: JSON, wantErr: "not valid UTF-8"},
		{data: "\"\xff\"", from: JSON, to: Text, wantErr: "binary data"},
		{data: `"\ud800"`, from: JSON, to: Text, wantErr: "lone surrogate"},
		{data: `"\\\uDC00"`, from: JSON, to: Bytes, wantErr: "lone surrogate"},
		{data: `"\ud83d\ud83d\ude00"`, from: JSON, to: Text, wantErr: "lone surrogate"},
	} {
		got, err := Convert([]byte(c.data), c.from, c.to)
		if string(got) != c.want || (err != nil) != (c.wantErr != "") || err != nil && !strings.Contains(err.Error(), c.wantErr) {
			t.Errorf("%+v: got %q and the error %v", c, got, err)
		}
	}
}
