package jobflags

import (
	"context"
	"fmt"
	"io"
	"os"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
)

// readPathOrURL reads a job file or a source file from a path or URL. The path "-" means standard input. It reads at
// most limit+1 bytes, which is enough for jobspec.Check to report that the file is too large.
func readPathOrURL(path string, limit int64) ([]byte, error) {
	file, err := openPathOrURL(context.Background(), path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	return io.ReadAll(io.LimitReader(file, limit+1))
}

func openPathOrURL(ctx context.Context, path string) (io.ReadCloser, error) {
	switch location.Parse(path).Scheme {
	case "":
		if path == "-" {
			return io.NopCloser(os.Stdin), nil
		}
		return os.Open(path)
	case location.HTTP:
		return nil, fmt.Errorf("%s: anyone on the network could change this code: use https://, or download the file", location.Redacted(path))
	}

	var anywhere *dataroots.Roots // nil allows every location
	b, key, err := anywhere.Bucket(path)
	if err != nil {
		return nil, err
	}
	o, err := b.Stat(ctx, key)
	if err != nil {
		return nil, err
	}
	return b.Read(ctx, o, 0, -1)
}
