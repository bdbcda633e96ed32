package cli

import (
	"fmt"
	"testing"

	"github.com/apache/arrow-go/v18/parquet/compress"
)

func TestTheCommandLineHasTheFastSnappyCodec(t *testing.T) {
	if codec, err := compress.GetCodec(compress.Codecs.Snappy); fmt.Sprintf("%T", codec) != "format.fastSnappy" {
		t.Errorf("the codec is a %T: %v", codec, err)
	}
}
