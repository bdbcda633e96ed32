package clients

import (
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"

	"github.com/millrace/millrace/internal/base/location"
)

// DeleteEmptyFolder implements bucket.Bucket. Azure deletes only empty directories, so the deepest ones come first.
func (b *cloudBucket) DeleteEmptyFolder(ctx context.Context, key string) error {
	if b.location.Scheme != location.Azure {
		return nil
	}

	// The prefix has no final slash, so that the listing includes the directory itself. In an account without a
	// hierarchical namespace, that name may belong to an object, which must stay.
	directoriesByDepth := map[int][]string{}
	for q := (listRequest{prefix: key}); ; {
		var items []*container.BlobItem
		var next string
		err := b.runWithRetries(ctx, key, func(c providerClient) (err error) {
			items, next, err = c.(azureClient).listFlatPage(ctx, q)
			return err
		})
		if err != nil {
			return err
		}

		for _, item := range items {
			if name := derefOrZero(item.Name); isAzureFolder(item.Metadata) && strings.HasPrefix(name+"/", key+"/") {
				depth := strings.Count(name, "/")
				directoriesByDepth[depth] = append(directoriesByDepth[depth], name)
			}
		}
		if next == "" || next == q.pageToken {
			break
		}
		q.pageToken = next
	}

	for _, depth := range slices.Backward(slices.Sorted(maps.Keys(directoriesByDepth))) {
		if err := b.Delete(ctx, directoriesByDepth[depth]...); err != nil {
			return err
		}
	}
	return nil
}
