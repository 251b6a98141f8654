package kubernetes

import (
	"context"
	"errors"
	"sync/atomic"

	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apiserver/pkg/storage/etcd3"
	suite "k8s.io/apiserver/pkg/storage/testing"
	"k8s.io/apiserver/pkg/storage/value"
)

var errInjected = errors.New("injected failure")

// A transformer stands in for encryption at rest. The suite replaces it while a store runs.
type transformer struct {
	original *suite.PrefixTransformer
	current  atomic.Pointer[value.Transformer]
	fails    atomic.Bool
}

func newTransformer() *transformer {
	t := &transformer{original: suite.NewPrefixTransformer([]byte(valuePrefix), false)}
	t.replace(t.original)
	return t
}

func (t *transformer) TransformFromStorage(ctx context.Context, stored []byte, key value.Context) ([]byte, bool, error) {
	if t.fails.Load() {
		return nil, false, errInjected
	}
	return (*t.current.Load()).TransformFromStorage(ctx, stored, key)
}

func (t *transformer) TransformToStorage(ctx context.Context, plain []byte, key value.Context) ([]byte, error) {
	return (*t.current.Load()).TransformToStorage(ctx, plain, key)
}

func (t *transformer) UpdatePrefixTransformer(modify suite.PrefixTransformerModifier) (undo func()) {
	return t.replace(modify(new(*t.original)))
}

func (t *transformer) UpdateTransformer(modify suite.TransformerModifier) (undo func()) {
	return t.replace(modify(t.original))
}

func (t *transformer) replace(next value.Transformer) (undo func()) {
	previous := t.current.Swap(&next)
	return func() { t.current.Store(previous) }
}

// corruptionError returns an error of the private type that marks an object as corrupt.
func corruptionError() error {
	broken := newTransformer()
	broken.fails.Store(true)
	_, _, err := etcd3.WithCorruptObjErrorHandlingTransformer(broken).TransformFromStorage(context.Background(), nil, nil)
	return err
}

// A codec fails to decode on demand.
type codec struct {
	runtime.Codec
	fails atomic.Bool
}

func (c *codec) Decode(encoded []byte, kind *schema.GroupVersionKind, target runtime.Object) (runtime.Object, *schema.GroupVersionKind, error) {
	if c.fails.Load() {
		return nil, nil, errInjected
	}
	return c.Codec.Decode(encoded, kind, target)
}
