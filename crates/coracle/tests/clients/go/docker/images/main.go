// Makes images with the libraries of ko and of Cloud Native Buildpacks, and validates what comes back.
//
// usage: images engine | images registry HOST:PORT
package main

import (
	"context"
	"io"
	"log"
	"os"
	"runtime"
	"slices"

	"github.com/buildpacks/imgutil/local"
	"github.com/google/go-containerregistry/pkg/name"
	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/daemon"
	"github.com/google/go-containerregistry/pkg/v1/empty"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/partial"
	"github.com/google/go-containerregistry/pkg/v1/random"
	"github.com/google/go-containerregistry/pkg/v1/remote"
	"github.com/google/go-containerregistry/pkg/v1/static"
	"github.com/google/go-containerregistry/pkg/v1/types"
	"github.com/google/go-containerregistry/pkg/v1/validate"
	"github.com/moby/moby/client"
)

func main() {
	if os.Args[1] == "engine" {
		useEngine()
	} else {
		useRegistry(must(name.NewRepository(os.Args[2] + "/ko")))
	}
}

// useEngine adds a layer to an image of the engine. For the base's layers, imgutil sends only placeholders.
func useEngine() {
	must(daemon.Write(must(name.NewTag("stack:1")), newImage(runtime.GOARCH)))

	layer := must(random.Layer(1024, types.DockerLayer))
	check(os.WriteFile("layer.tar", must(io.ReadAll(must(layer.Uncompressed()))), 0o644))
	app := must(local.NewImage("packed:1", must(client.New(client.FromEnv)), local.FromBaseImage("stack:1")))
	check(app.AddLayer("layer.tar"))
	check(app.Save())

	saved := must(daemon.Image(must(name.NewTag("packed:1"))))
	var actual []v1.Hash
	for _, layer := range must(saved.Layers()) {
		digest, _, err := v1.SHA256(must(layer.Uncompressed()))
		check(err)
		actual = append(actual, digest)
	}
	require(len(actual) == 3 && slices.Equal(actual, must(saved.ConfigFile()).RootFS.DiffIDs), "the saved layers", actual)
}

// useRegistry pushes an image, an SBOM under a tag as ko does, and an SBOM that names its subject.
func useRegistry(repository name.Repository) {
	image := newImage(runtime.GOARCH)
	digest := must(image.Digest())
	check(remote.Write(repository.Tag("1"), image))
	check(validate.Image(must(remote.Image(repository.Tag("1")))))

	const document = `{"spdxVersion":"SPDX-2.3"}`
	base := mutate.ConfigMediaType(mutate.MediaType(empty.Image, types.OCIManifestSchema1), types.OCIConfigJSON)
	sbom := must(mutate.AppendLayers(base, static.NewLayer([]byte(document), "text/spdx+json")))
	tag := repository.Tag("sha256-" + digest.Hex + ".sbom")
	check(remote.Write(tag, sbom))
	stored := string(must(io.ReadAll(must(must(must(remote.Image(tag)).Layers())[0].Compressed()))))
	require(stored == document, "the SBOM", stored)
	tags := must(remote.List(repository))
	require(slices.Equal(tags, []string{"1", tag.TagStr()}), "the tags", tags)

	referrer := mutate.Subject(sbom, *must(partial.Descriptor(image))).(v1.Image)
	check(remote.Write(repository.Digest(must(referrer.Digest()).String()), referrer))
	referrers := must(must(remote.Referrers(repository.Digest(digest.String()))).IndexManifest()).Manifests
	require(len(referrers) == 1 && referrers[0].Digest == must(referrer.Digest()), "the referrers", referrers)

	check(remote.Delete(repository.Digest(must(sbom.Digest()).String())))
	tags = must(remote.List(repository))
	require(!slices.Contains(tags, tag.TagStr()), "the tags after a deletion", tags)
	require(len(tags) == 1, "the tags, which need no list of referrers", tags)

	check(remote.Write(repository.Tag("chart"), sbom))
	check(remote.Write(repository.Tag("chart"), referrer))
	must(remote.Get(repository.Digest(must(sbom.Digest()).String())))

	pushIndex(repository.Registry.Repo("both").Tag("1"))
	names := must(remote.Catalog(context.Background(), repository.Registry, remote.WithPageSize(1)))
	require(slices.Equal(names, []string{"both", "ko"}), "the repositories", names)
}

// pushIndex pushes an image of two platforms. A signature is for the digest that the push has reported.
func pushIndex(tag name.Tag) {
	var index v1.ImageIndex = empty.Index
	for _, architecture := range []string{runtime.GOARCH, "s390x"} {
		descriptor := v1.Descriptor{Platform: &v1.Platform{OS: "linux", Architecture: architecture}}
		index = mutate.AppendManifests(index, mutate.IndexAddendum{Add: newImage(architecture), Descriptor: descriptor})
	}
	check(remote.WriteIndex(tag, index))
	digest := must(remote.Head(tag)).Digest
	require(digest == must(index.Digest()), "the digest of an index", digest)
	check(validate.Index(must(remote.Index(tag.Digest(digest.String())))))
}

// newImage returns an image of two layers.
func newImage(architecture string) v1.Image {
	image := must(random.Image(1024, 2))
	config := must(image.ConfigFile())
	config.OS = "linux"
	config.Architecture = architecture
	return must(mutate.ConfigFile(image, config))
}

func require(holds bool, subject string, actual any) {
	if !holds {
		log.Panicf("unexpected value of %s: %v", subject, actual)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}
