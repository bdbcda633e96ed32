package python

import (
	"io"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

// The decoder must survive arbitrary input, because a user's function can write any bytes in place of its pickled
// results.
func FuzzUnpickle(f *testing.F) {
	f.Add("\x80\x04}(\x8c\x01aK\x01\x8c\x01b]\x8f(K\x02K\x01\x90au.")
	f.Add("\x8c\x01m\x8c\x01n\x93C\x01x\x85R.\x8a\x09123456789.L12\n.")
	f.Add("}\x8c\x01a(C\x10" + taggedTuplePrefix + "array\x8c\x02u1K\x01K\x02\x86C\x02xyC\x02\x00\x01Nts.}\x8c\x01aK\x01N\x86s.")
	f.Add("]\x8c\x01a](K\x01}K\x01]sC\x12" + taggedTuplePrefix + "decimal\x8c\x031.5\x86e\x86a.")
	f.Fuzz(func(t *testing.T, pickles string) {
		_ = ConvertPicklesToArrow(t.Context(), []byte(pickles), io.Discard, func(*pb.Note) {})
		_ = new(pickleDecoder).forEachValue([]byte(pickles), func(v *pyValue) error {
			if len(v.appendJSON(nil)) > (1+len(pickles))<<20 {
				t.Errorf("%q has a huge value", pickles)
			}
			return nil
		})
	})
}

func TestPickleDecoder_LimitsDictKeyDepth(t *testing.T) {
	nested := strings.Repeat("}", 25) + "N" + strings.Repeat("Ns", 25) + "."
	err := new(pickleDecoder).forEachValue([]byte(nested), func(*pyValue) error { return nil })
	if err == nil || !strings.Contains(err.Error(), "a key is nested") {
		t.Error(err)
	}
}

func TestPickleDecoder_LimitsZeroByteRowsPerFrame(t *testing.T) {
	empty := append(pickle{'('}.appendBytes([]byte(taggedTuplePrefix+"array")).appendString("u1").appendInt(maxZeroByteRows).appendInt(0), "\x86NNNt."...)
	for count := 1; count <= 2; count++ {
		err := new(pickleDecoder).forEachValue([]byte(strings.Repeat(string(empty), count)), func(*pyValue) error { return nil })
		if (err == nil) != (count == 1) {
			t.Errorf("%d arrays: %v", count, err)
		}
	}
}
