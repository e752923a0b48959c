# Builds, tests and publishes the release that a tag names. CONTRIBUTING.md lists what the owner must
# set up first. The jobs that may publish run none of the project's code.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with:
          python-version: "3.11"
      - uses: actions/setup-node@249970729cb0ef3589644e2896645e5dc5ba9c38 # v6.5.0
        with:
          node-version: 24
      - name: Check that the tag names this version, and that it is frozen
        run: |
          version=${GITHUB_REF_NAME#v}
          grep -Fx "__version__ = \"$version\"" sdk/statehouse/_shared/version.py
          grep -Fx "## $version" CHANGELOG.md
          ls "tests/data/formats/$version"
      - run: scripts/environment.py --dev
      - name: Build the Python distributions
        run: |
          STATEHOUSE_RELEASE=1 .venv/bin/uv build --no-create-gitignore --out-dir dist/client sdk
          STATEHOUSE_RELEASE=1 .venv/bin/uv build --no-create-gitignore --out-dir dist/server .
      - name: Build the npm package
        run: |
          cd sdk/typescript
          npm ci --ignore-scripts
          # npm accepts a trusted publisher only if the package names its repository.
          npm pkg set repository.type=git repository.directory=sdk/typescript \
            "repository.url=git+$GITHUB_SERVER_URL/$GITHUB_REPOSITORY.git"
          npm pack --pack-destination ../../dist
      # Before the next step installs dependencies that are not pinned.
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: packages
          path: dist
          if-no-files-found: error
      - name: Install these files, write with one client and read with the other
        run: |
          cd "$(mktemp -d)"
          python -m venv venv
          export PATH=$PWD/venv/bin:$PATH
          pip install --no-compile "$GITHUB_WORKSPACE"/dist/*/*.whl
          npm install --prefix . "$GITHUB_WORKSPACE"/dist/*.tgz
          statehousectl --url ./data put scout steps 3
          node --input-type=module --eval '
            import assert from "node:assert/strict";
            import { Statehouse } from "@statehouse/client";
            const client = new Statehouse("./data");
            assert.equal(await client.get("scout", "steps"), 3);
            await client.close();'
          statehousectl --url ./data verify

  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - run: >-
          docker build -f deploy/Dockerfile -t statehouse --build-arg "GIT_SHA=$GITHUB_SHA"
          --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
      - name: Check that a write survives a restart
        timeout-minutes: 5
        run: |
          wait_for_node() { until docker exec node statehousectl health; do sleep 1; done; }
          docker run -d --name node statehouse
          wait_for_node
          docker exec node statehousectl put scout goal '"water"'
          docker restart node
          wait_for_node
          docker exec node statehousectl get scout goal | grep water
          docker exec node statehousectl verify
      - run: docker save --output image.tar statehouse
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: image
          path: image.tar
          if-no-files-found: error

  publish-client:
    needs: [ci, packages, image]
    runs-on: ubuntu-24.04
    environment: pypi-client
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@634f93cb2916e3fdff6788551b99b062d0335ce0 # v5.0.0
        with:
          name: packages
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          packages-dir: client

  # The server requires the client by name, so that name must be ours first.
  publish-server:
    needs: publish-client
    runs-on: ubuntu-24.04
    environment: pypi-server
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@634f93cb2916e3fdff6788551b99b062d0335ce0 # v5.0.0
        with:
          name: packages
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          packages-dir: server

  publish-npm:
    needs: publish-server
    runs-on: ubuntu-24.04
    environment: npm
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@634f93cb2916e3fdff6788551b99b062d0335ce0 # v5.0.0
        with:
          name: packages
      # Trusted publishing needs npm 11.5.1 or later.
      - uses: actions/setup-node@249970729cb0ef3589644e2896645e5dc5ba9c38 # v6.5.0
        with:
          node-version: 24
      - run: npm publish ./*.tgz

  publish-image:
    needs: publish-server
    runs-on: ubuntu-24.04
    environment: image
    permissions:
      packages: write
    steps:
      - uses: actions/download-artifact@634f93cb2916e3fdff6788551b99b062d0335ce0 # v5.0.0
        with:
          name: image
      - env:
          IMAGE: ${{ vars.IMAGE }}
          TOKEN: ${{ github.token }}
        run: |
          image=${IMAGE:?set the repository variable IMAGE}:${GITHUB_REF_NAME#v}
          docker load --input image.tar
          docker tag statehouse "$image"
          docker login "${IMAGE%%/*}" --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          docker push "$image"
