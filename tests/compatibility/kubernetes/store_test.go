package kubernetes

import (
	"context"
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	etcdclient "go.etcd.io/etcd/client/v3/kubernetes"
	"k8s.io/apimachinery/pkg/api/apitesting"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apiserver/pkg/apis/example"
	examplev1 "k8s.io/apiserver/pkg/apis/example/v1"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/cacher"
	"k8s.io/apiserver/pkg/storage/etcd3"
	"k8s.io/apiserver/pkg/storage/feature"
	suite "k8s.io/apiserver/pkg/storage/testing"
	"k8s.io/utils/clock"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
)

const (
	timeout      = time.Minute
	pollInterval = 20 * time.Millisecond
	keyPrefix    = "/pods/"
	valuePrefix  = "test!"
)

var pods = schema.GroupResource{Resource: "pods"}

func emptyPod() runtime.Object  { return new(example.Pod) }
func emptyList() runtime.Object { return new(example.PodList) }

// A store is the API server's storage layer on a new member, with the hooks that the suite needs.
type store struct {
	storage.Interface
	*transformer
	codec  *codec
	client *etcdclient.Client
	reads  *suite.KVRecorder
	lists  *suite.KubernetesRecorder
}

func newStore(t *testing.T) *store {
	scheme := runtime.NewScheme()
	types := runtime.NewSchemeBuilder(example.AddToScheme, examplev1.AddToScheme)
	require.NoError(t, types.AddToScheme(scheme))
	metav1.AddToGroupVersion(scheme, metav1.SchemeGroupVersion)
	s := &store{
		transformer: newTransformer(),
		codec:       &codec{Codec: apitesting.TestCodec(serializer.NewCodecFactory(scheme), examplev1.SchemeGroupVersion)},
		client:      startMember(t),
	}
	s.lists = suite.NewKubernetesRecorder(s.client.Kubernetes)
	s.reads = suite.NewKVRecorder(s.client.KV, s.lists)
	s.client.Kubernetes, s.client.KV = s.lists, s.reads

	feature.DefaultFeatureSupportChecker = feature.NewDefaultFeatureSupportChecker()
	compactor := etcd3.NewCompactor(s.client.Client, 0, clock.RealClock{}, nil)
	t.Cleanup(compactor.Stop)
	// By default, keys share a lease for longer than the tests wait for an expiry.
	leases := etcd3.LeaseManagerConfig{ReuseDurationSeconds: 1, MaxObjectCount: 1000}
	var versioner storage.APIObjectVersioner
	layer, err := etcd3.New(s.client, compactor, s.codec, emptyPod, emptyList, "", keyPrefix, pods, s.transformer,
		leases, etcd3.NewDefaultDecoder(s.codec, versioner), versioner)
	require.NoError(t, err)
	t.Cleanup(layer.Close)
	s.Interface = layer

	supportsProgress := func() bool { return feature.DefaultFeatureSupportChecker.Supports(storage.RequestWatchProgress) }
	require.Eventually(t, supportsProgress, timeout, pollInterval, "Kubernetes rejects the member's version")
	return s
}

// startMember runs the program $TEST_ASSET_ETCD until the test ends.
func startMember(t *testing.T) *etcdclient.Client {
	member := &envtest.Etcd{Out: os.Stdout, Err: os.Stderr, StartTimeout: timeout, StopTimeout: timeout}
	member.Configure().Set("watch-progress-notify-interval", "1s")
	require.NoError(t, member.Start())
	t.Cleanup(func() { require.NoError(t, member.Stop()) })
	client, err := etcdclient.New(clientv3.Config{Endpoints: []string{member.URL.String()}})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, client.Close()) })
	return client
}

// withWatchCache returns the store behind the API server's watch cache.
func (s *store) withWatchCache(t *testing.T) storage.Interface {
	cache, err := cacher.NewCacherFromConfig(cacher.Config{
		Storage:             s,
		Codec:               s.codec,
		Versioner:           s.Versioner(),
		NewFunc:             emptyPod,
		NewListFunc:         emptyList,
		GroupResource:       pods,
		ResourcePrefix:      keyPrefix,
		KeyFunc:             func(pod runtime.Object) (string, error) { return storage.NamespaceKeyFunc(keyPrefix, pod) },
		GetAttrsFunc:        storage.DefaultNamespaceScopedAttr,
		EventsHistoryWindow: cacher.DefaultEventFreshDuration,
	})
	require.NoError(t, err)
	t.Cleanup(cache.Stop)
	require.NoError(t, cache.Wait(t.Context()))
	cached := cacher.NewCacheDelegator(cache, s)
	t.Cleanup(cached.Stop)
	return cached
}

func (s *store) raiseRevision(ctx context.Context, t *testing.T) int64 {
	response, err := s.client.Put(ctx, "unrelated", "")
	require.NoError(t, err)
	return response.Header.Revision
}

// compact compacts as another API server would, and waits until the storage layer has noticed.
func (s *store) compact(ctx context.Context, t *testing.T, resourceVersion string) {
	revision, err := strconv.ParseInt(resourceVersion, 10, 64)
	require.NoError(t, err)
	// An attempt with an outdated version of the compaction key only returns the current version.
	for version, compacted := int64(0), int64(0); compacted != revision; {
		version, _, compacted, err = etcd3.Compact(ctx, s.client.Client, version, revision)
		require.NoError(t, err)
	}
	require.Eventually(t, func() bool { return s.CompactRevision() == revision }, timeout, pollInterval)
}

func (s *store) checkStoredPod(ctx context.Context, t *testing.T, key string) {
	response, err := s.client.KV.Get(ctx, key)
	require.NoError(t, err)
	require.Len(t, response.Kvs, 1)
	var pod example.Pod
	require.NoError(t, runtime.DecodeInto(s.codec, response.Kvs[0].Value[len(valuePrefix):], &pod))
	require.Empty(t, pod.ResourceVersion)
}

// checkReads requires that a list has decoded each object once, and has requested no extra page.
func (s *store) checkReads(t *testing.T, pageSize, objects uint64) {
	require.Equal(t, objects, s.original.GetReadsAndReset())
	// Each page is twice as large as the one before it.
	pages := uint64(1)
	for pageSize > 0 && pageSize*(1<<pages-1) < objects {
		pages++
	}
	require.Equal(t, pages, s.reads.GetReadsAndReset()+s.reads.GetStreamReadsAndReset())
}

func (s *store) keys(ctx context.Context) (keys []string, err error) {
	response, err := s.client.KV.Get(ctx, keyPrefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return nil, err
	}
	for _, pair := range response.Kvs {
		keys = append(keys, string(pair.Key))
	}
	return keys, nil
}
